"""Cache serializers, which store integers natively and all other values as bytes.

    msgpack  None, bool, numbers, str, bytes, lists, dicts and anything else that msgspec encodes
    json     the same, except bytes, NaN and infinities; readable by other languages
    pickle   any object; a client that can write to the cache can run code in all of its readers
    bytes    bytes only

Every read decodes a fresh object, so mutating it does not affect other readers. Tuples are read
back as lists, except with pickle.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from math import isfinite
from typing import Any, Final, NamedTuple

import msgspec

from broker.errors import (
    ConfigError,
    InvalidArgument,
)
from broker.wire.plain_values import encode_subclass

NUMBER_MAX: Final = (1 << 63) - 1

_UNENCODABLE = (TypeError, ValueError, OverflowError, RecursionError, AttributeError)


class Serializer(NamedTuple):
    """A pair of functions that convert values to and from bytes."""

    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]


def _checked_bytes(value: object) -> bytes:
    if not isinstance(value, bytes):
        raise TypeError(f"this cache stores only bytes, not {type(value).__name__}")
    return value


def _identity(value: bytes) -> bytes:
    return value


def _pickled(value: object) -> bytes:
    try:
        return pickle.dumps(value, protocol=5)
    except pickle.PicklingError as error:
        raise TypeError(str(error)) from error


def _as_json(value: object) -> bytes:
    data = _JSON.encode(value)
    if b"null" in data:  # msgspec also writes NaN and infinities as null
        _check_finite(msgspec.to_builtins(value, enc_hook=encode_subclass))
    return data


def _check_finite(value: object) -> None:
    if isinstance(value, float) and not isfinite(value):
        raise ValueError(f"JSON cannot represent {value}")
    if isinstance(value, dict):
        value = value.values()  # keys are always encoded as strings
    elif not isinstance(value, list | tuple):
        return
    for each in value:
        _check_finite(each)


_JSON: Final = msgspec.json.Encoder(enc_hook=encode_subclass)
_MSGPACK: Final = msgspec.msgpack.Encoder(enc_hook=encode_subclass)

SERIALIZERS: Final = {
    "msgpack": Serializer(_MSGPACK.encode, msgspec.msgpack.Decoder().decode),
    "json": Serializer(_as_json, msgspec.json.Decoder().decode),
    "pickle": Serializer(_pickled, pickle.loads),
    "bytes": Serializer(_checked_bytes, _identity),
}


def serializer_of(name: str) -> Serializer:
    """Return the serializer with this name. Raise `ConfigError` if it is unknown."""
    try:
        return SERIALIZERS[name]
    except (KeyError, TypeError):
        known = ", ".join(SERIALIZERS)
        raise ConfigError(f"serializer is {name!r}; it must be one of {known}") from None


def serialize(serializer: Serializer, value: Any) -> bytes | int:
    """Serialize a value for storage. Raise `InvalidArgument` if it is not serializable."""
    is_number = type(value) is int and -NUMBER_MAX <= value <= NUMBER_MAX
    if is_number and serializer.decode is not _identity:
        return value  # type: ignore[no-any-return]
    try:
        return serializer.encode(value)
    except _UNENCODABLE as error:
        raise InvalidArgument(f"value cannot be stored: {error}") from error


def deserialize(serializer: Serializer, data: bytes | int) -> Any:
    """Deserialize a stored value. Integers are returned unchanged by every serializer."""
    return data if type(data) is int else serializer.decode(data)  # type: ignore[arg-type]
