"""Runs a program in a pseudoterminal and types into it."""

import os
import select
import subprocess
import time
from collections.abc import Mapping, Sequence
from types import TracebackType

from tests.support.cluster import die_with_parent

LIMIT_S = 20.0
CLEAR = "\x15"
"""Ctrl-U, which erases the current input line."""


class Terminal:
    """A program in a pseudoterminal. Leaving the `with` block kills it."""

    def __init__(self, words: Sequence[str], environment: Mapping[str, str]) -> None:
        self._keyboard, terminal = os.openpty()
        self._program = subprocess.Popen(
            words,
            stdin=terminal,
            stdout=terminal,
            stderr=terminal,
            env=environment,
            start_new_session=True,
            preexec_fn=die_with_parent,
        )
        os.close(terminal)

    def __enter__(self) -> Terminal:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._program.kill()
        self._program.wait()
        os.close(self._keyboard)

    def type(self, text: str, wanted: str, limit_s: float = LIMIT_S) -> str:
        """Type `text`, and return the output once it contains `wanted` or the time is up."""
        os.write(self._keyboard, text.encode())
        shown, ends = "", time.monotonic() + limit_s
        while wanted not in shown and (left := ends - time.monotonic()) > 0:
            if select.select([self._keyboard], [], [], left)[0]:
                shown += os.read(self._keyboard, 4096).decode(errors="replace")
        return shown
