"""Keeps signals from getting lost while a node restarts within its process.

`loop.add_signal_handler` drops a signal that arrives just before the loop ends. It then restores
the default action, under which SIGHUP kills the node and a container's first process ignores
SIGTERM.
"""

import asyncio
import os
import signal
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)


@contextmanager
def handling(numbers: Iterable[int], callback: Callable[[], None]) -> Iterator[list[int]]:
    """Run `callback` in the event loop on each signal, and yield a list of the received ones.

    Check the list after the block, because the last callback may not have run.
    """
    loop = asyncio.get_running_loop()
    received: list[int] = []

    def on_signal(number: int, _: object) -> None:
        received.append(number)
        loop.call_soon_threadsafe(callback)

    before = {number: signal.signal(number, on_signal) for number in numbers}
    for number in before:
        signal.siginterrupt(number, False)  # LMDB does not retry every interrupted call
    try:
        yield received
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def exit_on_sigterm() -> None:
    """Exit immediately on a SIGTERM outside `handling`, when there is nothing to hand over."""
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
