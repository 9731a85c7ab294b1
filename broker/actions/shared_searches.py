"""Shares the result of a slow search among the requests that poll for it."""

import threading
import time
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from typing import Final

from broker.system.background import start_timer

SLOW_S: Final = 0.05
"""Duration from which a search's result is kept. Faster searches always return current data."""
KEPT_FACTOR: Final = 20
KEPT_MAX_S: Final = 30.0
"""A result is kept for this multiple of its search's duration, up to the maximum."""
SEARCHES_MAX: Final = 8
"""Maximum number of shared searches. Further ones run separately for each request."""


class SharedSearches[T]:
    """A thread-safe cache that limits a repeated search to about 5% of the time.

    A timer deletes each result, so that erased data does not stay in memory until the next request.
    """

    def __init__(self) -> None:
        self._results: dict[Hashable, Future[T]] = {}
        self._lock = threading.Lock()

    def get(self, query: Hashable, search: Callable[[], T]) -> T:
        """Return the result of a running or recent search for `query`, or else call `search`."""
        own: Future[T] = Future()
        with self._lock:
            shared = self._results.get(query)
            is_stored = shared is None and len(self._results) < SEARCHES_MAX
            if is_stored:
                self._results[query] = own
        if not is_stored:
            return search() if shared is None else shared.result()
        started = time.monotonic()
        try:
            own.set_result(search())
        except BaseException as error:
            self._delete(query)
            own.set_exception(error)
            raise
        took_s = time.monotonic() - started
        if took_s < SLOW_S:
            self._delete(query)
        else:
            kept_s = min(KEPT_FACTOR * took_s, KEPT_MAX_S)
            start_timer(kept_s, lambda: self._delete(query), "raftmq-search-expiry")
        return own.result()

    def _delete(self, query: Hashable) -> None:
        with self._lock:
            del self._results[query]
