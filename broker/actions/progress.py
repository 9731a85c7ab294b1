"""Lets an action say how far it is. A command shows that in its terminal; over HTTP nobody does."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

_LISTENER: Final[ContextVar[Callable[[str], None] | None]] = ContextVar("progress", default=None)


def say(text: str) -> None:
    """Say what the action does now. This is cheap enough for each step of a loop."""
    if (listener := _LISTENER.get()) is not None:
        listener(text)


def searching(left: int) -> None:
    """Say how far a search in the history is. left: runs that it has not looked at."""
    say(f"searching the history: {left:,} runs to go")


@contextmanager
def told_to(listener: Callable[[str], None]) -> Iterator[None]:
    """Hand what actions say in this block to a function."""
    token = _LISTENER.set(listener)
    try:
        yield
    finally:
        _LISTENER.reset(token)
