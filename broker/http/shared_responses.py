"""Shares an expensive response among identical requests made within a short time."""

import threading
import time
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Final

ANSWERS_MAX: Final = 16
"""Maximum number of cached responses. Beyond it, the least recently used one is evicted."""


@dataclass(slots=True)
class _CacheEntry:
    making: threading.Lock = field(default_factory=threading.Lock)
    value: object = None
    made: float | None = None


class SharedResponses:
    """A thread-safe cache of recent responses for one route."""

    def __init__(self, kept_s: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._kept_s, self._clock = kept_s, clock
        self._answers: dict[Hashable, _CacheEntry] = {}
        self._finding = threading.Lock()

    def get(self, question: Hashable, make: Callable[[], object]) -> object:
        """Return the cached response, computing it once for all callers if it is stale."""
        with self._finding:
            answer = self._answers[question] = self._answers.pop(question, _CacheEntry())
            if len(self._answers) > ANSWERS_MAX:
                del self._answers[next(iter(self._answers))]
        with answer.making:
            if answer.made is None or self._clock() - answer.made >= self._kept_s:
                answer.value, answer.made = make(), self._clock()
            return answer.value
