"""Removes secrets from error messages and tracebacks before they are stored or displayed."""

import re
from typing import Final

MASK: Final = "***"

_RETRY_ARGUMENTS: Final = re.compile(
    r"(Can\\?'t retry [^\n]{1,1024}?\]) args:.*?(?=\n\n|\n?\Z)", re.DOTALL
)
"""Matches the task arguments in the message of Celery's `MaxRetriesExceededError`.

That message contains the real arguments, even if `argsrepr` is set. They may span several lines, so
the match ends at the empty line that precedes the next exception in a traceback.
"""

_URL_PASSWORD: Final = re.compile(r"(://[^\s:/?#\[]{0,256}:)(?!\d{1,5}[/?,'\"])(?:(?!://)\S)+(?=@)")
"""Matches the password in a URL.

The password extends to the last `@`, because people often leave `@` and `/` in it unescaped. Digits
before a path are a port rather than a password, as in `https://example.org:8443/@name`.
"""

_URL_TOKEN: Final = re.compile(
    r"((?:http|ws)s?://)[^\s:/?#@'\"]+(?::(?:x-oauth-basic|x)?)?(?=@)(?![^\s/:'\"]*:[^\s/]*@)",
    re.IGNORECASE,
)
"""Matches a user name without a real password, which for a web service is a token."""

_QUERY_PASSWORD: Final = re.compile(
    r"([?&;#](?:key|sig|auth|jwt|[\w-]{0,32}(?:password|passwd|pwd|secret|token|signature|"
    r"credential|(?:api|access|account|auth|private|secret|subscription)[_-]?key))=)[^\s&#'\"]+",
    re.IGNORECASE,
)

_PART_ERROR: Final = re.compile(r"(Dependency \S+ raised \w+)\(.*", re.DOTALL)


def without_part_error(text: str) -> str:
    """Reduce the failed part's exception in a `ChordError` message to its class name.

    The exception may repeat the part's secret arguments, which are known only to its own worker.
    """
    return _PART_ERROR.sub(r"\1", text)


def redact(text: str) -> str:
    """Mask secrets in URLs and remove the arguments from `MaxRetriesExceededError` messages.

    Call this before truncating the text, which could cut off a URL's `@`.
    """
    text = _RETRY_ARGUMENTS.sub(r"\1", text)
    text = _URL_TOKEN.sub(rf"\1{MASK}", text)
    text = _URL_PASSWORD.sub(rf"\1{MASK}", text)
    return _QUERY_PASSWORD.sub(rf"\1{MASK}", text)
