"""Measures the cost of code by counting trace events, independently of machine load."""

import sys
from collections import Counter
from collections.abc import Callable
from typing import Any


def events_of(work: Callable[[], object]) -> Counter[str]:
    """Run `work` and count its "line", "call", "return" and "exception" events."""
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
