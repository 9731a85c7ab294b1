"""Keeps task IDs, names and error messages from controlling the terminal that shows a log.

The application owns the handlers, and a logger's filter does not apply to its children, so the
record factory is the only place that all of RaftMQ's records pass.
"""

import logging
from functools import cache
from typing import Any, Final

from broker.escaping import escape_controls

_OWN_PACKAGES: Final = ("kombu_transport.", "broker.client.", "raftmq.client")


@cache
def escape_own_log_records() -> None:
    """Escape the arguments of RaftMQ's log records. Those of other loggers are not touched."""
    make = logging.getLogRecordFactory()

    def make_escaped(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = make(*args, **kwargs)
        if (record.name or "").startswith(_OWN_PACKAGES) and isinstance(record.args, tuple):
            record.args = tuple(map(_escaped, record.args))
        return record

    logging.setLogRecordFactory(make_escaped)


def _escaped(argument: object) -> object:
    """Return an argument itself if it is harmless. Further lines are indented, like a traceback."""
    if not isinstance(argument, str | BaseException):
        return argument
    try:
        text = str(argument)
    except Exception:  # noqa: BLE001  the handler reports it, whereas the caller would fail
        return argument
    escaped = escape_controls(text).replace("\n", "\n  ")
    return argument if escaped == text else _Escaped(escaped, repr(argument))


class _Escaped:
    """Stands in for an argument, with its `repr` for `%r`."""

    def __init__(self, text: str, representation: str) -> None:
        self._text, self._representation = text, escape_controls(representation)

    def __str__(self) -> str:
        return self._text

    def __repr__(self) -> str:
        return self._representation
