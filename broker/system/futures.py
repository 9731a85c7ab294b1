"""Passes the result of a callback to a coroutine that may have stopped waiting."""

from __future__ import annotations

import asyncio
from typing import TypeVar

T = TypeVar("T")


def resolve(future: asyncio.Future[T], result: T) -> None:
    """Set a future's result, unless it is already done or canceled."""
    if not future.done():
        future.set_result(result)
