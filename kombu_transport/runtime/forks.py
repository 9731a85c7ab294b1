"""Ends a task's child process if it has lost a termination signal while it was being forked.

The child inherits billiard's signal handler, which raises `SystemExit`. Python ignores that
exception in a fork handler, and its own fork handlers take longer with each of RaftMQ's threads.
The child would keep running, and `multiprocessing.Pool` would wait for it indefinitely.
"""

import os
import signal
import sys

from broker.system.native_threads import after_fork


class _Parent:
    was_terminated = False  #: a terminated task can still fork while it cleans up


def _is_terminated() -> bool:
    """Return whether billiard's signal handler has run, in this process or before it was forked."""
    return getattr(sys.modules.get("billiard.common"), "_should_have_exited", None) == [True]


def _note_parent() -> None:
    _Parent.was_terminated = _is_terminated()


def _exit_if_terminated() -> None:
    if _is_terminated() and not _Parent.was_terminated:
        raise SystemExit(signal.SIGTERM)  # the exit status that billiard's handler would cause


if sys.platform != "win32":
    os.register_at_fork(before=_note_parent)
after_fork(_exit_if_terminated)
