"""A one-line progress indicator for commands that take longer than two seconds.

    with ProgressLine() as say:
        for number, each in enumerate(changes):
            say(f"change {number} of {len(changes)}")
            ...

The line includes the elapsed time, so it keeps changing even during a slow step. It is erased
before the command prints its result or a prompt, and is not shown without a terminal.
"""

import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import ClassVar, Final

import click

from broker.escaping import escape_line
from broker.system.background import daemon_thread

DELAY_S: Final = 2.0
EVERY_S: Final = 0.5
ERASE_LINE: Final = "\r\x1b[K"
_TERMINAL: Final = threading.Lock()
"""Lock that is held while the progress line is being drawn or a prompt is waiting for input."""


@contextmanager
def progress_hidden() -> Iterator[None]:
    """Hide the progress line while a prompt is shown."""
    with _TERMINAL:
        if ProgressLine.is_taken:
            click.echo(ERASE_LINE, nl=False, err=True)
        yield


class ProgressLine:
    """A progress line and context manager. Call it with a description of each step.

    A nested instance draws nothing, so that there is never more than one line.
    """

    is_taken: ClassVar[bool] = False

    def __init__(self) -> None:
        self._text = "working"
        self._began = time.monotonic()
        self._ended = threading.Event()
        self._drawer: threading.Thread | None = None
        is_picture = sys.stderr is not sys.__stderr__  # --watch captures the output
        if sys.stderr.isatty() and not is_picture and not ProgressLine.is_taken:
            ProgressLine.is_taken = True
            self._drawer = daemon_thread(self._draw, "progress")
            self._drawer.start()

    def __enter__(self) -> ProgressLine:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.end()

    def __call__(self, text: str) -> None:
        """Set the text. This is only an assignment, so it can be called from a tight loop."""
        self._text = text

    def end(self) -> None:
        """Stop drawing and erase the line."""
        self._ended.set()
        if self._drawer is not None:
            self._drawer.join()
            self._drawer, ProgressLine.is_taken = None, False

    def _draw(self) -> None:
        if self._ended.wait(DELAY_S):
            return
        while True:
            past_s = time.monotonic() - self._began
            # Disable line wrapping, because only a single line is erased later.
            text = escape_line(self._text)
            line = f"\r\x1b[?7l\x1b[K({past_s:.0f} s) {text}\x1b[?7h"
            with _TERMINAL:
                click.echo(line, nl=False, err=True)
            if self._ended.wait(EVERY_S):
                break
        click.echo(ERASE_LINE, nl=False, err=True)
