"""Publish options that let a relay, such as the outbox, deduplicate the messages that it resends.

They apply only to a message that also has a `dedup_id`. The publisher's node hashes the IDs and
writes them to the log as the option `RELAY_LOGGED`.
"""

from collections.abc import Mapping
from hashlib import blake2b
from typing import Annotated, Any, Final

import msgspec

SECOND_ID: Final = "dedup_second_id"
"""Option with a deduplication ID that is checked before `dedup_id`, and independently of it."""
SECOND_WINDOW_MS: Final = 86_400_000
RELEASED_IDS: Final = "dedup_released_ids"
"""Option with the deduplication IDs of earlier messages that the publisher will not resend."""
RELEASED_MAX: Final = 100
RELEASED_WINDOW_MS: Final = 300_000
"""Time for which a released ID is still remembered, because another relay may be resending it."""

RELAY_LOGGED: Final = "raftmq-relay"

_Hash = Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
_Id = Annotated[str, msgspec.Meta(min_length=1, max_length=255)]


class RelayIds(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The value of `RELAY_LOGGED`, with each ID as the little-endian bytes of its hash."""

    second: _Hash | None = None
    released: list[_Hash] = []


class _Options(msgspec.Struct):
    second: _Id | None = msgspec.field(default=None, name=SECOND_ID)
    released: Annotated[list[_Id], msgspec.Meta(max_length=RELEASED_MAX)] = msgspec.field(
        default_factory=list, name=RELEASED_IDS
    )


def id_digest(id: str) -> bytes:
    """Return the hash of a deduplication ID. It is short, because a queue may track a million."""
    return blake2b(id.encode(), digest_size=8).digest()


def with_relay_ids(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options to write to the log. Raises `msgspec.ValidationError` if invalid."""
    given = msgspec.convert(options, _Options)
    logged = {name: each for name, each in options.items() if name not in (SECOND_ID, RELEASED_IDS)}
    second = None if given.second is None else id_digest(given.second)
    logged[RELAY_LOGGED] = [second, [id_digest(id) for id in given.released]]
    return logged


def relay_ids_of(value: object) -> RelayIds | None:
    """Parse the option `RELAY_LOGGED`. Return None if it is invalid."""
    try:
        return msgspec.convert(value, RelayIds, builtin_types=(bytes,))
    except msgspec.ValidationError:
        return None
