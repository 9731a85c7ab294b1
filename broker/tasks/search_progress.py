"""Progress reporting for actions. The CLI displays it, and the HTTP API ignores it."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

_LISTENER: Final[ContextVar[Callable[[str], None] | None]] = ContextVar("progress", default=None)


def report_progress(text: str) -> None:
    """Report the current step. This is cheap enough to call in every loop iteration."""
    if (listener := _LISTENER.get()) is not None:
        listener(text)


def report_search_progress(left: int) -> None:
    """Report the progress of a history search that has `left` runs still to scan."""
    report_progress(f"searching the history: {left:,} runs remaining")


@contextmanager
def progress_listener(listener: Callable[[str], None]) -> Iterator[None]:
    """Send the progress reports of actions in this block to `listener`."""
    with _LISTENER.set(listener):
        yield
