"""Finds the values of secret arguments, and masks them in other text, such as an error message."""

import json
import math
import re
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import fields, is_dataclass
from itertools import repeat
from typing import Any, Final
from urllib.parse import quote, quote_plus
from uuid import UUID

from broker.text.redaction import MASK
from broker.text.secret_arguments import SecretNames

VALUE_CHARS_MIN: Final = 4
"""Length below which a value is not searched for, because it would match unrelated text."""
VALUES_MAX: Final = 1000
"""Maximum number of values to search for. With more, the whole text is masked."""
NODES_MAX: Final = 1000
"""Number of items in `args`, and in `kwargs`, that are searched for secrets to mask in a `repr`.

Celery's 1,024 characters show at most 342 items. A secret under a later key is not displayed, but
a copy of it in a displayed argument stays visible. Errors are masked without this limit.
"""

_DISPLAYED_LEVELS: Final = 3  #: the default of Celery's `task_repr_maxlevels`
_DISPLAYED_CHARS_MAX: Final = 2048  #: includes the rest of a secret that Celery truncates
_CHARS_PER_NODE: Final = 32  #: a long string counts as several items
_CUT: Final = "..."
_QUOTED: Final = re.compile(r"""\s*((['"])(?:\\.|(?!\2)[^\\])*\2?)""")
_JSON_START: Final = re.compile(r"\s*(?=[\[{\d-])")
_PYDANTIC_INPUT: Final = re.compile(r"(?<=input_value=).*(?=, input_type=)")
"""Matches the input in a Pydantic error, which is abbreviated and so may hold part of a secret."""
_AUTHORIZATION_SCHEME: Final = re.compile(r"^(?:bearer|basic|token) +", re.IGNORECASE)


def secret_values(names: SecretNames, secret: Iterable[Any], others: Iterable[Any]) -> set[str]:
    """Return, as strings, all values within `secret` and those under secret keys in `others`."""
    search = _Search(names)
    search.walk(list(secret), is_secret=True)
    search.walk(list(others))
    return search.found


def displayed_secret_values(
    names: SecretNames, secret: Iterable[Any], others: Iterable[Any]
) -> set[str]:
    """Like `secret_values`, but search only the first `NODES_MAX` items of each of `others`."""
    search = _Search(names, _DISPLAYED_CHARS_MAX)
    search.walk(list(secret), is_secret=True)
    for each in others:
        search.walk(each, nodes_max=NODES_MAX)
    return search.found


class _Search:
    """Collects secret values until there are more than `VALUES_MAX`."""

    def __init__(self, names: SecretNames, chars_max: int | None = None) -> None:
        self.found: set[str] = set()
        self._names, self._chars_max = names, chars_max
        # Pickled arguments can contain cycles. Keeping each object prevents the reuse of its ID.
        self._seen: dict[tuple[int, bool], Any] = {}

    def walk(self, root: Any, is_secret: bool = False, nodes_max: float = math.inf) -> None:
        """Visit values in Celery's display order, and then the levels that it does not display."""
        pending: deque[tuple[Iterator[tuple[Any, Any]], bool, int]]
        pending = deque([(iter([(None, root)]), is_secret, 0)])
        while pending and nodes_max > 0 and len(self.found) <= VALUES_MAX:
            items, is_secret, level = pending[-1]
            if (item := next(items, None)) is None:
                pending.pop()
                continue
            name, value = item
            is_secret = is_secret or (name is not None and self._names.matches(name))
            nodes_max -= not is_secret  # a secret is always collected whole
            if isinstance(value, str | bytes):
                if is_secret:
                    self.found.add(_as_text(value))
                text = _as_text(value[: self._chars_max])
                nodes_max -= 0 if is_secret else len(text) // _CHARS_PER_NODE
                if ":" in text or "=" in text:
                    pending.append((_secret_fields(self._names, text), True, level + 1))
            elif value is None or isinstance(value, int | float | UUID):
                if is_secret and value is not None and not isinstance(value, bool):
                    self.found.add(str(value))
            elif (id(value), is_secret) not in self._seen:
                self._seen[id(value), is_secret] = value
                is_hidden = level == _DISPLAYED_LEVELS and not is_secret
                add = pending.appendleft if is_hidden else pending.append
                add((_items_of(value), is_secret, level + 1))


def _as_text(value: str | bytes) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)


def _items_of(value: Any) -> Iterator[tuple[Any, Any]]:
    """Return the names and values in a container. Items without a name have None."""
    if isinstance(value, list | tuple | set | frozenset):
        return zip(repeat(None), value)
    if isinstance(value, Mapping):
        return iter(value.items())
    if is_dataclass(value):
        return ((field.name, getattr(value, field.name, None)) for field in fields(value))
    return iter(
        getattr(value, "__dict__", {}).items() if hasattr(type(value), "model_fields") else ()
    )


def _secret_fields(names: SecretNames, text: str) -> Iterator[tuple[None, Any]]:
    """Yield the values of the secret keys in a string that contains JSON or a `repr`."""
    for start in names.find_values(text):
        if found := _QUOTED.match(text, start):
            try:
                yield None, json.loads(found[1])
            except ValueError:
                yield None, found[1][1:].removesuffix(found[2])
        elif found := _JSON_START.match(text, start):
            with suppress(ValueError, RecursionError):
                yield None, json.JSONDecoder().raw_decode(text, found.end())[0]


def mask_values(text: str, values: Collection[str]) -> str:
    """Mask each value in `text`, even if it is truncated, or escaped for Python, JSON or a URL."""
    if not values or not text:
        return text
    if len(values) > VALUES_MAX:
        return MASK
    forms = {form for value in values for form in _forms_of(value, len(text))}
    if _CUT in text:
        forms |= {prefix for form in forms for prefix in _truncated_copies(form, text)}
    for form in sorted(forms, key=len, reverse=True):  # one secret may contain another
        text = text.replace(form, MASK)
    return _PYDANTIC_INPUT.sub(MASK, text)


def _truncated_copies(form: str, text: str) -> Iterator[str]:
    """Yield the prefixes of `form` that are followed by an ellipsis in a string."""
    head, start = form[:VALUE_CHARS_MIN], -1
    while (start := text.find(head, start + 1)) >= 0:
        end = text.find(_CUT, start + len(head), start + len(form) + len(_CUT))
        if end >= 0 and form.startswith(text[start:end]):
            yield text[start:end]


def _forms_of(value: str, chars_max: int) -> tuple[str, ...]:
    value = _AUTHORIZATION_SCHEME.sub("", value.strip())[:chars_max]
    if len(value) < VALUE_CHARS_MIN:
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
