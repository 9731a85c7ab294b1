"""Counts what Python runs: the cost of some work, whatever else this machine does."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable
from typing import Any


def events_of(work: Callable[[], object]) -> Counter[str]:
    """How many there are of each kind: "line", "call", "return" and "exception"."""
    events: Counter[str] = Counter()

    def trace(frame: object, event: str, argument: object) -> Any:
        events[event] += 1
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(before)
    return events
