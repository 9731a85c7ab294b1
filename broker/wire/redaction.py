"""Removes secrets from error messages and tracebacks before they are stored or displayed."""

from __future__ import annotations

import re
from typing import Final

MASK: Final = "***"

_RETRY_ARGUMENTS: Final = re.compile(
    r"(Can\\?'t retry [^\n]{1,1024}?\]) args:.*?(?=\n\n|\n?\Z)", re.DOTALL
)
"""Celery's `MaxRetriesExceededError` prints the real arguments, even with `argsrepr`. They may span
lines, and in a traceback an empty line precedes the next exception."""

_URL_PASSWORD: Final = re.compile(r"(://[^\s:/?#\[]{0,256}:)(?!\d{1,5}[/?,'\"])(?:(?!://)\S)+(?=@)")
"""A password ends at the last `@`, because people often leave `@` and `/` in it unescaped. Digits
before a path are a port, as in `https://example.org:8443/@name`."""

_QUERY_PASSWORD: Final = re.compile(
    r"([?&;][\w-]{0,32}(?:password|passwd|pwd|secret|token|api[_-]?key)=)[^\s&#'\"]+", re.IGNORECASE
)


def redact(text: str) -> str:
    """Mask passwords in URLs and remove the arguments from `MaxRetriesExceededError` messages.

    Call this before truncating the text, which could cut off a URL's `@`.
    """
    text = _RETRY_ARGUMENTS.sub(r"\1", text)
    text = _URL_PASSWORD.sub(rf"\1{MASK}", text)
    return _QUERY_PASSWORD.sub(rf"\1{MASK}", text)
