"""Preserves the header types that Kombu's JSON (used for Redis) has and MessagePack lacks.

A header holds the readable form of its value, which nodes, commands and older workers use. The
`TYPES` property describes what the receiver must convert back. It repeats no value, so masking or
deleting a header is enough.

    value                              in the header         its description
    UUID, Decimal, date, time, ...     a string              its name in `_PARSERS`
    aware datetime                     a timestamp           its UTC offset in seconds
    type from Kombu's `register_type`  Kombu's JSON object   {`_REGISTERED`: that of its value}
    list or dictionary of these        a list or a map       pairs of position and description
    lazy string, or with `__json__`    its JSON value        that of the JSON value
"""

from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

from kombu.utils.json import JSONEncoder, object_hook

from broker.wire.plain_values import DICT_TYPES
from broker.wire.tenants import TENANT_HEADERS
from broker.wire.unique import UNIQUE
from kombu_transport.envelope import DEDUPLICATION_ID

TYPES: Final = "header_types"

_IDENTIFIERS: Final = frozenset(
    {"id", "task", "root_id", "parent_id", "group", UNIQUE, DEDUPLICATION_ID, *TENANT_HEADERS}
)
"""Headers that stay strings, because the broker and the worker must see the same value."""
_UNCHANGED: Final = frozenset({str, type(None), bool, float, bytes})
_INTEGER_MIN: Final = -(1 << 63)
_INTEGER_MAX: Final = (1 << 64) - 1
_REGISTERED: Final = "registered"
_PARSERS: Final[dict[str, Callable[[str], object]]] = {
    "uuid": UUID,
    "decimal": Decimal,
    "datetime": datetime.fromisoformat,
    "date": date.fromisoformat,
    "time": time.fromisoformat,
    "int": int,
}
_to_json: Final = JSONEncoder().default

type _Description = str | float | list[tuple[int, _Description]] | dict[str, _Description] | None


def describe_header_types(
    headers: dict[str, Any],
) -> tuple[dict[str, Any], dict[str, _Description]]:
    """Return the headers to send and the `TYPES` property. The argument is not modified."""
    converted = headers
    types: dict[str, _Description] = {}
    for name, given in headers.items():
        if type(given) in _UNCHANGED:
            continue
        try:
            value, description = _convert(given)
        except RecursionError, ValueError:  # too deep or too many digits: the encoder reports it
            continue
        if description is not None:
            if name in _IDENTIFIERS:
                continue
            types[name] = description
        if value is not given:
            converted = dict(headers) if converted is headers else converted
            converted[name] = value
    return converted, types


def restore_header_types(headers: dict[str, Any], types: object) -> None:
    """Convert headers back in place. `types` is the unvalidated value of the `TYPES` property.

    A header that no longer fits its description is left as it is. Raises any error of the decoder
    of a registered type, and `ValueError` if this process has not registered the type.
    """
    for name, description in types.items() if isinstance(types, dict) else ():
        if name in headers and name not in _IDENTIFIERS:
            headers[name] = _restore(headers[name], description)


def _convert(value: Any) -> tuple[Any, _Description]:
    if isinstance(value, int):
        return (value, None) if _INTEGER_MIN <= value <= _INTEGER_MAX else (f"{value:d}", "int")
    if isinstance(value, list | tuple):
        return _convert_items(value, value, list)
    if isinstance(value, DICT_TYPES):
        return _convert_items(value, value.values(), lambda new: dict(zip(value, new, strict=True)))
    if isinstance(value, str | bytes | float):
        return value, None
    if hasattr(value, "__json__"):
        return _convert(value.__json__())
    if isinstance(value, UUID | Decimal):
        return str(value), "uuid" if isinstance(value, UUID) else "decimal"
    if isinstance(value, datetime):
        return _convert_datetime(value)
    if isinstance(value, date | time):
        return value.isoformat(), "date" if isinstance(value, date) else "time"
    return _convert_registered(value)


def _convert_items(
    container: object, items: Any, rebuild: Callable[[list[Any]], object]
) -> tuple[Any, _Description]:
    if _UNCHANGED.issuperset(map(type, items)):
        return container, None
    pairs = [(item, None) if type(item) in _UNCHANGED else _convert(item) for item in items]
    described: _Description = [
        (at, each[1]) for at, each in enumerate(pairs) if each[1] is not None
    ]
    return rebuild([item for item, _ in pairs]), described or None


def _convert_datetime(value: datetime) -> tuple[Any, _Description]:
    if (offset := value.utcoffset()) is not None:
        with suppress(OverflowError):  # in UTC, it is before the year 1 or after 9999
            base = datetime.combine(value.date(), value.time(), timezone(offset))
            return base.astimezone(UTC), offset.total_seconds()
    return value.isoformat(), "datetime"


def _convert_registered(value: object) -> tuple[Any, _Description]:
    try:
        encoded = _to_json(value)
    except TypeError:  # MessagePack's encoder supports some other types, and rejects the rest
        return value, None
    if not (isinstance(encoded, dict) and encoded.keys() == {"__type__", "__value__"}):
        return _convert(encoded)
    inner, description = _convert(encoded["__value__"])
    return {**encoded, "__value__": inner}, {_REGISTERED: description}


def _restore(value: Any, description: object) -> Any:
    if isinstance(description, list) and isinstance(value, list | dict):
        return _restore_items(value, description)
    if isinstance(description, dict) and isinstance(value, dict) and "__value__" in value:
        inner = _restore(value["__value__"], description.get(_REGISTERED))
        return object_hook({**value, "__value__": inner})
    with suppress(ValueError, ArithmeticError):
        if isinstance(description, str) and isinstance(value, str) and description in _PARSERS:
            return _PARSERS[description](value)
        if isinstance(description, float) and isinstance(value, datetime):
            return value.astimezone(timezone(timedelta(seconds=description)))
    return value


def _restore_items(container: Any, described: list[Any]) -> Any:
    keys = list(container) if isinstance(container, dict) else range(len(container))
    for pair in described:
        match pair:
            case [int(at), description] if 0 <= at < len(keys):
                container[keys[at]] = _restore(container[keys[at]], description)
    return container
