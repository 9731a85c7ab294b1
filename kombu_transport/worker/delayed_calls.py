"""A timer that runs delayed calls in sequence, in a thread that exits when none are pending."""

from __future__ import annotations

import heapq
import itertools
import logging
import threading
import time
from collections.abc import Callable

logger = logging.getLogger(__name__)


class DelayedCalls:
    """A timer that runs calls in a background thread.

    Celery's own timer is unsuitable, because with most pools it would block the task consumer.
    """

    def __init__(self, thread_name: str) -> None:
        self._thread_name = thread_name
        self._calls: list[tuple[float, int, Callable[[], object]]] = []
        self._numbers = itertools.count()
        self._changed = threading.Condition()
        self._is_running = False

    def __bool__(self) -> bool:
        """Return whether any call is pending or running."""
        return self._is_running

    def add(self, delay_s: float, call: Callable[[], object]) -> None:
        from broker.system.background import daemon_thread  # other brokers must not import it

        with self._changed:
            if not self._is_running:  # first, so that nothing changes if the thread cannot start
                daemon_thread(self._run, self._thread_name).start()
                self._is_running = True
            heapq.heappush(self._calls, (time.monotonic() + delay_s, next(self._numbers), call))
            self._changed.notify()

    def _run(self) -> None:
        while (call := self._next()) is not None:
            try:
                call()
            except (Exception, SystemExit):  # the remaining calls must still run
                logger.exception("A delayed call failed")

    def _next(self) -> Callable[[], object] | None:
        with self._changed:
            while self._calls:
                if (delay := self._calls[0][0] - time.monotonic()) <= 0:
                    return heapq.heappop(self._calls)[2]
                self._changed.wait(delay)
            self._is_running = False
            return None
