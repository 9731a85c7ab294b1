r"""Escapes lone surrogates in headers as `\udxxx`, because MessagePack, unlike JSON, rejects them.

The `ESCAPED` property lists the escaped headers so that the receiver can restore them. Nodes see
the escaped strings.
"""

import re
from contextlib import suppress
from typing import Any, Final

from broker.wire.plain_values import escape_surrogates, map_strings

ESCAPED: Final = "escaped_headers"

_FOR_DISPLAY: Final = ("argsrepr", "kwargsrepr", "shadow", "origin")
"""Headers that Celery only logs, so they are left escaped."""
_IDENTIFIERS: Final = ("id", "task")
"""Headers that are never escaped, because the broker and the worker must see the same value."""
_ESCAPE: Final = re.compile(r"\\(\\|ud[89a-f][0-9a-f]{2})")


def encodable_headers(headers: dict[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Return the converted headers and the names of those that the receiver must unescape."""
    converted, escaped = {}, []
    for name, value in headers.items():
        converted[name] = value
        with suppress(RecursionError):  # the encoder reports excessive nesting later
            if "task" in headers and name in _IDENTIFIERS:
                continue
            if (readable := map_strings(escape_surrogates, value)) == value:
                continue
            if name in _FOR_DISPLAY:
                converted[name] = readable
            else:
                converted[name] = map_strings(_escape, value)
                escaped.append(name)
    return converted, escaped


def restore_headers(headers: dict[str, Any], escaped: object) -> None:
    """Unescape headers in place. `escaped` is the unvalidated value of the `ESCAPED` property."""
    for name in escaped if isinstance(escaped, list) else ():
        if isinstance(name, str) and name in headers and name not in _FOR_DISPLAY:
            with suppress(RecursionError):
                headers[name] = map_strings(_unescape, headers[name])


def _escape(text: str) -> str:
    return escape_surrogates(text.replace("\\", "\\\\"))


def _unescape(text: str) -> str:
    return _ESCAPE.sub(lambda m: "\\" if m[1] == "\\" else chr(int(m[1][1:], 16)), text)
