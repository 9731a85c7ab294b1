"""Describes and restores the types that MessagePack and JSON turn into strings, lists and maps.

A description has one entry for each part of a value, depth first and with keys before values:

    None                        a type that the format has
    "tuple", "decimal", ...     a name from `_SCALARS` or `_CONTAINERS`
    ["zone", key]               a datetime in a `ZoneInfo`
    ["offset", seconds]         any other aware datetime
    ["defaultdict", name]       with a factory from `_FACTORIES`
    ["class", module, name]     an enum, a named tuple, or a subclass of str, bytes, int or float;
                                the entry of its underlying value follows

Unlike pickle, restoring imports nothing and calls no function that the data names. It only looks up
enum members, and creates the other instances without running their constructors.
"""

import gc
import sys
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Iterator
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from itertools import chain
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec

from broker.wire.plain_values import DICT_TYPES, plain

_LEAVES: Final = frozenset({type(None), bool, int, float, str, bytes})
_PLAIN: Final = _LEAVES | {list, dict}
_SCALARS: Final[dict[str, Any]] = {
    kind.__name__.lower(): kind
    for kind in (Decimal, UUID, datetime, date, time, timedelta, bytearray)
}
_CONTAINERS: Final[dict[str, Any]] = {
    "tuple": tuple,
    "set": set,
    "frozenset": frozenset,
    "counter": Counter,
    "ordereddict": OrderedDict,
    "frozendict": DICT_TYPES[1],
}
_NAMES: Final = {kind: name for name, kind in (_SCALARS | _CONTAINERS).items()} | {
    list: None,
    dict: None,
}
_FACTORIES: Final = {kind.__name__: kind for kind in (list, set, dict, int, float, str, Decimal)}
_BASES: Final[tuple[Any, ...]] = (str, bytes, int, float, tuple)


def is_plain(value: object) -> bool:
    """Return whether a value without cycles needs no description."""
    if type(value) in _LEAVES:
        return True
    level = [value]
    while level:
        if not _PLAIN.issuperset(map(type, level)):
            return False
        level = gc.get_referents(*level)  # items, values and keys, except keys of type `str`
    return True


def describe_types(value: object) -> list[Any]:
    """Return the description of a value. Raise `TypeError` if a part could not be restored."""
    entries: list[Any] = []
    _describe(value, entries)
    return entries


def restore_types(decoded: Any, description: list[Any]) -> Any:
    """Return the value that was encoded and described.

    Raises:
        LookupError: This process lacks a class or time zone.
        ValueError: The description does not fit.
        TypeError: The description does not fit.
    """
    entries = iter(description)
    value = _restore(decoded, entries)
    if list(entries):
        raise ValueError("two keys of a dictionary have the same encoding")
    return value


def _describe(value: Any, entries: list[Any]) -> None:
    kind = type(value)
    if kind in _LEAVES:
        entries.append(None)
        return
    if kind is datetime and (offset := value.utcoffset()) is not None:
        key = value.tzinfo.key if isinstance(value.tzinfo, ZoneInfo) else None
        entries.append(["zone", key] if key else ["offset", offset.total_seconds()])
    elif kind is defaultdict and value.default_factory in _FACTORIES.values():
        entries.append(["defaultdict", value.default_factory.__name__])
    elif kind in _NAMES:
        entries.append(_NAMES[kind])
    else:
        underlying = _underlying(value)
        entries.append(["class", kind.__module__, kind.__qualname__])
        _describe(underlying, entries)
        return
    if isinstance(value, DICT_TYPES):
        for part in chain.from_iterable(value.items()):
            _describe(part, entries)
    elif isinstance(value, list | tuple | set | frozenset):
        for part in value:
            _describe(part, entries)


def _underlying(value: Any) -> Any:
    """Return the built-in value from which an instance of an application's class is restored."""
    kind = type(value)
    is_named_tuple = isinstance(value, tuple) and hasattr(kind, "_fields")
    underlying = tuple(value) if is_named_tuple else plain(value)
    has_state = getattr(value, "__dict__", None) or getattr(kind, "__slots__", None)
    if not isinstance(value, Enum) and (underlying is value or has_state):
        raise TypeError(f"an object of type {kind.__name__} would be read back as another type")
    if _find_class(kind.__module__, kind.__qualname__) is not kind:
        raise TypeError(f"{kind.__qualname__} is not defined at the top level of its module")
    return value.value if isinstance(value, Enum) else underlying


def _find_class(module: str, name: str) -> Any:
    found: object = sys.modules.get(module)
    for part in name.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found if isinstance(found, type) else None


def _restore(value: Any, entries: Iterator[Any]) -> Any:
    match entry := next(entries, ()):
        case None:
            return _restore_parts(value, entries)
        case str() if entry in _SCALARS:
            return msgspec.convert(value, _SCALARS[entry])
        case str() if entry in _CONTAINERS:
            return _CONTAINERS[entry](_restore_parts(value, entries))
        case ["zone", key]:
            return msgspec.convert(value, datetime).astimezone(ZoneInfo(key))
        case ["offset", seconds]:
            return msgspec.convert(value, datetime).astimezone(timezone(timedelta(seconds=seconds)))
        case ["defaultdict", name]:
            return defaultdict(_FACTORIES[name], _restore_parts(value, entries))
        case ["class", module, name]:
            return _instance(module, name, _restore(value, entries))
    raise ValueError(f"{entry!r} is not a known type")


def _restore_parts(value: Any, entries: Iterator[Any]) -> Any:
    if isinstance(value, dict):
        return {_restore(key, entries): _restore(each, entries) for key, each in value.items()}
    if isinstance(value, list | tuple):  # a key is decoded as a tuple
        return [_restore(each, entries) for each in value]
    return value


def _instance(module: str, name: str, underlying: Any) -> Any:
    if (kind := _find_class(module, name)) is None:
        raise LookupError(f"this process has not imported {module}.{name}")
    if issubclass(kind, Enum):
        return kind(underlying)
    if type(underlying) not in _BASES:
        raise TypeError(f"{module}.{name} is not an enum")
    if type(underlying) is tuple and len(underlying) != len(getattr(kind, "_fields", ())):
        raise ValueError(f"the fields of {module}.{name} have changed")
    return type(underlying).__new__(kind, underlying)
