"""Reads and writes the JSON of Celery's messages and results.

Kombu uses the standard library, which accepts lone surrogates, NaN and Infinity. msgspec rejects a
whole document that contains one of them, so such documents take the slower parser.
"""

import json
from typing import Any

import msgspec

from broker.wire.nesting import check_json_nesting
from broker.wire.plain_values import escape_surrogates, map_strings

UNREADABLE = (ValueError, msgspec.DecodeError, RecursionError)
"""The exceptions that `decode_task_json` raises for invalid data."""


def decode_task_json(data: bytes | str, kind: Any, *, exact: bool = False) -> Any:
    """Decode JSON as the type `kind`, or raise one of `UNREADABLE`.

    Set `exact` to keep lone surrogates in values that are sent to a task again. By default they are
    escaped, so that the value can be printed and returned over HTTP.
    """
    try:
        return msgspec.json.decode(data, type=kind)
    except msgspec.DecodeError:
        check_json_nesting(data if isinstance(data, bytes) else data.encode())
        value = json.loads(data)
    return msgspec.convert(value if exact else map_strings(escape_surrogates, value), kind)


def encode_task_json(value: object) -> bytes:
    """Encode a value as JSON that a Celery worker decodes back to exactly the same value."""
    text = json.dumps(value, ensure_ascii=False, separators=(",", ":"))
    return text.encode(errors="backslashreplace")  # for a surrogate, this is also JSON's escape
