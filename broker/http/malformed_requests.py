"""Logs malformed HTTP requests as single lines without tracebacks, at most once a second."""

import logging
import time

from aiohttp.http_exceptions import HttpProcessingError

from broker.text.formatting import excerpt

EVERY_S = 1.0


class _MalformedFilter(logging.Filter):
    """Shortens and rate-limits aiohttp's log records about malformed requests.

    At most one such record is logged every `EVERY_S` seconds.
    """

    def __init__(self) -> None:
        super().__init__()
        self._next_s = 0.0
        self._left_out = 0

    def filter(self, record: logging.LogRecord) -> bool:
        error = record.exc_info[1] if record.exc_info else None
        if not isinstance(error, HttpProcessingError):
            return True
        if time.monotonic() < self._next_s:
            self._left_out += 1
            return False
        self._next_s = time.monotonic() + EVERY_S
        record.exc_info, record.levelno, record.levelname = None, logging.WARNING, "WARNING"
        left_out = f"; {self._left_out} more suppressed" if self._left_out else ""
        record.msg, record.args = (
            "malformed HTTP request: %s%s",
            (excerpt(error.message), left_out),
        )
        self._left_out = 0
        return True


_malformed = _MalformedFilter()


def requests_logger() -> logging.Logger:
    """Return the logger to pass to the aiohttp server."""
    logger = logging.getLogger("raftmq.http")
    logger.addFilter(_malformed)  # a no-op if the filter is already installed
    return logger
