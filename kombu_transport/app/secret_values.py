"""Finds the values of secret arguments, and masks them in other text, such as an error message."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import is_dataclass
from typing import Any, Final
from urllib.parse import quote, quote_plus
from uuid import UUID

from broker.wire.redaction import MASK
from broker.wire.secret_arguments import SecretNames

VALUE_CHARS_MIN: Final = 4
"""Length below which a value is not searched for, because it would match unrelated text."""
VALUES_MAX: Final = 1000
"""Maximum number of values to search for. With more, the whole text is masked."""

_PYDANTIC_INPUT: Final = re.compile(r"(?<=input_value=).*(?=, input_type=)")
"""Matches the input in a Pydantic error, which is abbreviated and so may hold part of a secret."""
_AUTHORIZATION_SCHEME: Final = re.compile(r"^(?:bearer|basic|token) +", re.IGNORECASE)


def secret_values(names: SecretNames, secret: Iterable[Any], others: Iterable[Any]) -> set[str]:
    """Return, as strings, all values within `secret` and those under secret keys in `others`."""
    found: set[str] = set()
    seen: set[tuple[int, bool]] = set()  # pickled arguments can contain cycles
    pending = [(each, True) for each in secret] + [(each, False) for each in others]
    while pending:
        value, is_secret = pending.pop()
        if value is None or isinstance(value, str | bytes | int | float | UUID):
            if is_secret and value is not None and not isinstance(value, bool):
                found.add(value.decode(errors="replace") if type(value) is bytes else str(value))
        elif (id(value), is_secret) not in seen:
            seen.add((id(value), is_secret))
            if is_dataclass(value) or hasattr(type(value), "model_fields"):
                value = getattr(value, "__dict__", None)
            if isinstance(value, Mapping):
                pending += [(item, is_secret or names.matches(key)) for key, item in value.items()]
            elif isinstance(value, list | tuple | set | frozenset):
                pending += [(item, is_secret) for item in value]
    return found


def mask_values(text: str, values: Collection[str]) -> str:
    """Mask each value in a text, also where it is escaped for Python, JSON or a URL."""
    if not values or not text:
        return text
    if len(values) > VALUES_MAX:
        return MASK
    forms = {form for value in values for form in _forms_of(value, len(text))}
    for form in sorted(forms, key=len, reverse=True):  # one secret may contain another
        text = text.replace(form, MASK)
    return _PYDANTIC_INPUT.sub(MASK, text)


def _forms_of(value: str, chars_max: int) -> tuple[str, ...]:
    value = _AUTHORIZATION_SCHEME.sub("", value.strip())
    if not VALUE_CHARS_MIN <= len(value) <= chars_max:
        return ()
    if value.isascii() and value.isalnum():
        return (value,)
    data = value.encode(errors="backslashreplace")
    escaped = repr(value)[1:-1], repr(data)[2:-1], json.dumps(value)[1:-1]
    return (
        value,
        value.replace("'", "\\'"),
        *escaped,
        quote(data),
        quote(data, ""),
        quote_plus(data),
    )
