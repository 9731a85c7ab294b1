"""Starts programs that end together with this process, even if it is killed.

this process --a pipe, which the system closes at its end--> a thread there --SIGTERM--> program

Run with MODULE WORDS, this module runs `python -m MODULE WORDS`, and a thread that
reads the pipe.
"""

from __future__ import annotations

import os
import runpy
import signal
import sys
import threading
from functools import cache
from typing import Final

from broker.system.python_command import python_command

STDIN: Final = 0


def child_program(module: str, *words: str) -> list[str]:
    """Return the command to run instead of `python -m MODULE WORDS`, with `lifeline()` as stdin."""
    return python_command(__name__, module, *words)


@cache
def lifeline() -> int:
    """Return the reading end of a pipe for the programs. The other end stays open until the system
    closes it at the end of this process."""
    near, _ = os.pipe()
    return near


def _end_with_parent() -> None:
    while os.read(STDIN, 1):
        pass
    os.kill(os.getpid(), signal.SIGTERM)


if __name__ == "__main__":
    threading.Thread(target=_end_with_parent, name="parent", daemon=True).start()
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
