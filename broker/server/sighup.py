"""Interprets SIGHUP as either a request to reload files or the closing of the terminal.

    service, or started with `nohup`    reload files
    terminal still open                 reload files
    terminal closed                     stop, as on Ctrl+C

Without a handler, the signal would terminate the process before it transfers its leadership.
"""

import os
import signal
from types import FrameType


class Terminal:
    """The controlling terminal that this process was started from, if any."""

    def __init__(self) -> None:
        # `nohup` ignores the signal, which means that the process should outlive the terminal.
        self._was_there = signal.getsignal(signal.SIGHUP) != signal.SIG_IGN and _has_terminal()

    def has_closed(self) -> bool:
        """Return whether the process had a terminal that has since closed."""
        return self._was_there and not _has_terminal()


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
    except OSError:
        return False
    return True


TERMINAL = Terminal()


def install_startup_handler() -> None:
    """Install a SIGHUP handler for startup, when there are no files to reload yet."""

    def on_sighup(_: int, __: FrameType | None) -> None:
        if TERMINAL.has_closed():
            signal.raise_signal(signal.SIGTERM)

    signal.signal(signal.SIGHUP, on_sighup)
