"""A launcher for child processes that exit with their parent, even if the parent is killed.

Invoked with MODULE ARGS, this module runs `python -m MODULE ARGS` along with a thread that watches
a pipe from the parent. The operating system closes the pipe when the parent exits, and the thread
then sends SIGTERM to its own process.
"""

import os
import runpy
import signal
import sys
from functools import cache
from typing import Final

from broker.system.background import daemon_thread
from broker.system.python_command import python_command

STDIN: Final = 0


def child_program(module: str, *words: str) -> list[str]:
    """Return a command equivalent to `python -m MODULE WORDS`. Pass `lifeline()` as its stdin."""
    return python_command(__name__, module, *words)


@cache
def lifeline() -> int:
    """Return the read end of a pipe whose write end stays open until this process exits."""
    near, _ = os.pipe()
    return near


def _end_with_parent() -> None:
    while os.read(STDIN, 1):
        pass
    os.kill(os.getpid(), signal.SIGTERM)


if __name__ == "__main__":
    daemon_thread(_end_with_parent, "parent").start()
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
