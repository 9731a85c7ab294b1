"""Makes an expensive answer once for all who ask the same within a short time."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Final

ANSWERS_MAX: Final = 16
"""Most answers that are kept. For a further one, the oldest goes."""


@dataclass(slots=True)
class _Answer:
    making: threading.Lock = field(default_factory=threading.Lock)
    value: object = None
    made: float | None = None


class SharedAnswers:
    """The last answers of one path. Any thread may ask."""

    def __init__(self, kept_s: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._kept_s, self._clock = kept_s, clock
        self._answers: dict[Hashable, _Answer] = {}
        self._finding = threading.Lock()

    def get(self, question: Hashable, make: Callable[[], object]) -> object:
        """Return the answer that is kept, or wait for the one that is being made, or make one."""
        with self._finding:
            answer = self._answers[question] = self._answers.pop(question, _Answer())
            if len(self._answers) > ANSWERS_MAX:
                del self._answers[next(iter(self._answers))]
        with answer.making:
            if answer.made is None or self._clock() - answer.made >= self._kept_s:
                answer.value, answer.made = make(), self._clock()
            return answer.value
