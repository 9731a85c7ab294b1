r"""Converts header values that MessagePack cannot encode but Kombu's JSON (used for Redis) can.

    Django lazy string, or object with `__json__`   replaced by its JSON value
    string with a lone surrogate                    escaped as `\udxxx`

The `ESCAPED` property lists the escaped headers so that the receiver can restore them. Nodes and
older workers see the escaped strings.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any, Final

from kombu.utils.json import textual_types

from broker.wire.plain_values import DICT_TYPES, escape_surrogates, map_strings

ESCAPED: Final = "escaped_headers"

_FOR_DISPLAY: Final = ("argsrepr", "kwargsrepr", "shadow", "origin")
"""Headers that Celery only logs, so they are left escaped."""
_IDENTIFIERS: Final = ("id", "task")
"""Headers that are never escaped, because the broker and the worker must see the same value."""
_ESCAPE: Final = re.compile(r"\\(\\|ud[89a-f][0-9a-f]{2})")


def encodable_headers(headers: dict[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Return the converted headers and the names of those that the receiver must unescape."""
    converted, escaped = {}, []
    for name, given in headers.items():
        converted[name] = given
        with suppress(RecursionError):  # the encoder reports excessive nesting later
            converted[name] = value = _reduced(given)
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


def _reduced(value: Any) -> Any:
    if isinstance(value, textual_types):
        return str(value)
    if isinstance(value, DICT_TYPES):
        return {key: _reduced(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_reduced(item) for item in value]
    return _reduced(value.__json__()) if hasattr(value, "__json__") else value


def _escape(text: str) -> str:
    return escape_surrogates(text.replace("\\", "\\\\"))


def _unescape(text: str) -> str:
    return _ESCAPE.sub(lambda m: "\\" if m[1] == "\\" else chr(int(m[1][1:], 16)), text)
