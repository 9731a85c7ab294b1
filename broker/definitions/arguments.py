"""Exports and imports queue, exchange and binding arguments without losing data.

Cluster listings truncate long, nested and binary arguments, so an export also requests the full
values with an `Inspect` operation. If JSON cannot represent a value, the definitions file contains
a readable form in "arguments" and the exact form, as base64-encoded MessagePack, in
"packed_arguments".
"""

from base64 import b64decode, b64encode
from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

from broker.wire.base import displayable_table
from broker.wire.status import WholeArguments

PACKED: Final = "packed_arguments"
type _Key = tuple[str, str, tuple[str, ...], bytes]


class FullArgumentIndex:
    """Maps the truncated arguments in a listing to their full values."""

    def __init__(self, rows: Iterable[WholeArguments]) -> None:
        self._packed: dict[_Key, list[bytes]] = {}
        for row in rows:
            key = _key(row.vhost, row.kind, row.names, row.shown)
            self._packed.setdefault(key, []).append(row.packed)

    def lookup(
        self, vhost: str, kind: str, names: tuple[str, ...], seen: dict[str, Any]
    ) -> dict[str, Any]:
        """Return the full arguments of a listed queue, exchange or binding.

        If several bindings are identical after truncation, each call returns the next one.
        """
        packed = self._packed.get(_key(vhost, kind, names, seen))
        return msgspec.msgpack.decode(packed.pop(0), type=dict[str, Any]) if packed else seen


def _key(vhost: str, kind: str, names: tuple[str, ...], seen: Mapping[str, Any]) -> _Key:
    return vhost, kind, names, msgspec.json.encode(seen, order="sorted")


def pack_arguments(arguments: dict[str, Any]) -> dict[str, Any]:
    """Return the fields that represent `arguments` in a definitions file.

    The packed form is included only if JSON alone would lose data.
    """
    text = msgspec.json.encode(arguments, enc_hook=str)
    if msgspec.json.decode(text) == arguments:
        return {"arguments": arguments}
    packed = b64encode(msgspec.msgpack.encode(arguments)).decode()
    return {"arguments": displayable_table(arguments), PACKED: packed}


def unpack_arguments(entry: dict[str, Any]) -> dict[str, Any]:
    """Return a definitions file entry with its packed arguments decoded.

    Raise `ValueError` if they cannot be decoded.
    """
    packed = entry.get(PACKED)
    if not packed:
        return entry
    arguments = msgspec.msgpack.decode(b64decode(packed, validate=True), type=dict[str, Any])
    return {**entry, "arguments": arguments}
