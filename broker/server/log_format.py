"""Formats a node's log as text or as JSON.

    2026-12-21 13:00:00,000 INFO raftmq.node: always one line per record
      tracebacks are indented

    {"time":"2026-12-21T13:00:00.000Z","level":"info","logger":"raftmq.node","node":"n1","message":"..."}

Messages are escaped so that remote data cannot forge a log line. Lines caused by unauthenticated
clients are rate limited so that they cannot fill the disk.
"""

import logging
import time
from types import TracebackType
from typing import Any, Final

import msgspec

from broker.escaping import escape_json
from broker.text.formatting import excerpt

MESSAGE_MAX: Final = 4000
"""Maximum number of characters in a message. Longer messages are truncated."""
LINES_PER_SECOND: Final = 20
TEXT: Final = "%(asctime)s %(levelname)s %(name)s: %(message)s"

SESSIONS: Final = logging.getLogger("raftmq.sessions")
"""Logs client connections, disconnections and rejections at debug level."""


class LineFormatter(logging.Formatter):
    """Escapes all unprintable characters, including line breaks."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        record.message = excerpt(record.message, MESSAGE_MAX)
        return super().formatMessage(record)

    def formatException(
        self,
        ei: tuple[type[BaseException], BaseException, TracebackType | None]
        | tuple[None, None, None],
    ) -> str:
        lines = super().formatException(ei).split("\n")
        return "\n".join(f"  {excerpt(line, MESSAGE_MAX)}" for line in lines)


class JsonFormatter(logging.Formatter):
    """Formats each record as one JSON object."""

    def __init__(self, node: str) -> None:
        super().__init__()
        self._node = node

    def format(self, record: logging.LogRecord) -> str:
        when = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
        fields: dict[str, Any] = {
            "time": f"{when}.{int(record.msecs):03}Z",
            "level": record.levelname.lower(),
            "logger": record.name,
            "node": self._node,
        }
        message = record.getMessage()
        if record.name == "raftmq.audit":
            fields["audit"] = msgspec.Raw(message.encode())
        else:
            fields["message"] = message[:MESSAGE_MAX]
        if record.exc_info:
            fields["traceback"] = self.formatException(record.exc_info)
        return escape_json(msgspec.json.encode(fields).decode())


def configure_logging(node: str, level: str, *, as_json: bool) -> None:
    """Configure logging to standard error."""
    handler = logging.StreamHandler()
    handler.setFormatter(JsonFormatter(node) if as_json else LineFormatter(TEXT))
    # Debug output is limited to RaftMQ's own loggers, whose level `PUT /log` can change.
    logging.basicConfig(level="INFO" if level == "debug" else level.upper(), handlers=[handler])
    logging.getLogger("raftmq").setLevel(level.upper())
    # Audit records are logged regardless of the log level.
    logging.getLogger("raftmq.audit").setLevel("INFO")


class RateLimitedLog:
    """Logs the engine's messages, at most `LINES_PER_SECOND` per second."""

    def __init__(self, log: logging.Logger, level: int) -> None:
        self._log, self._level = log, level
        self._second = self._count = 0

    def __call__(self, text: str) -> None:
        if not self._log.isEnabledFor(self._level):
            return
        second = int(time.monotonic())
        if second != self._second:
            if self._count > LINES_PER_SECOND:
                missing = self._count - LINES_PER_SECOND
                self._log.warning("%d similar log messages were suppressed", missing)
            self._second, self._count = second, 0
        self._count += 1
        if self._count <= LINES_PER_SECOND:
            self._log.log(self._level, "%s", text)
