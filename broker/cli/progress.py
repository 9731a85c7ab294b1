"""Shows the progress of a command in one line of the terminal, if it takes more than two seconds.

    with ProgressLine() as say:
        for number, each in enumerate(changes):
            say(f"change {number} of {len(changes)}")
            ...

The line also has the elapsed time, so it changes even while one step takes long. The command
removes the line before it prints its result or asks a question. Without a terminal there is none.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import ClassVar, Final

import click

from broker.cli.terminal import escape_controls

BEGINS_S: Final = 2.0
EVERY_S: Final = 0.5
REMOVED: Final = "\r\x1b[K"
_TERMINAL: Final = threading.Lock()
"""Held while the line is drawn, and while a question waits for its answer."""


@contextmanager
def without_line() -> Iterator[None]:
    """Remove the line during a question."""
    with _TERMINAL:
        if ProgressLine.is_taken:
            click.echo(REMOVED, nl=False, err=True)
        yield


class ProgressLine:
    """The progress line. Call the object with a text for each step. It is also a context manager.

    An object that is created while another one exists draws nothing, so there is only one line.
    """

    is_taken: ClassVar[bool] = False

    def __init__(self) -> None:
        self._text = "working"
        self._began = time.monotonic()
        self._ended = threading.Event()
        self._drawer: threading.Thread | None = None
        is_picture = sys.stderr is not sys.__stderr__  # --watch collects the output
        if sys.stderr.isatty() and not is_picture and not ProgressLine.is_taken:
            ProgressLine.is_taken = True
            self._drawer = threading.Thread(target=self._draw, name="progress", daemon=True)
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
        """Set the text. This only stores it, so it can be called for each step of a fast loop."""
        self._text = text

    def end(self) -> None:
        """Remove the line."""
        self._ended.set()
        if self._drawer is not None:
            self._drawer.join()
            self._drawer, ProgressLine.is_taken = None, False

    def _draw(self) -> None:
        if self._ended.wait(BEGINS_S):
            return
        while True:
            past_s = time.monotonic() - self._began
            # Switch off automatic line breaks, because only one line is removed later.
            text = escape_controls(self._text)
            line = f"\r\x1b[?7l\x1b[K({past_s:.0f} s) {text}\x1b[?7h"
            with _TERMINAL:
                click.echo(line, nl=False, err=True)
            if self._ended.wait(EVERY_S):
                break
        click.echo(REMOVED, nl=False, err=True)
