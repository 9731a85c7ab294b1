"""The protocol for keys: whose task is next in a queue, and who has to wait.

    header `x-key` --the client's node--> option `KEY_LOGGED` of `Enqueue` --> the queue's `Turns`

A key is a text such as "customer-17". All messages of a queue that have none share the key "".
`key_limits.py` has the limits. The option `key` of a message is something else: see `task_key`.
"""

from __future__ import annotations

from typing import Final, TypeAlias

import msgspec

from broker.wire.base import ClientCommand, ClientOperation, word_for
from broker.wire.key_limits import Rate

KEY: Final = "x-key"
"""The header with the key of a message."""

KEY_LOGGED: Final = "key-name"
"""The option with the same key in a shard's log. A node writes it only if all nodes know keys."""

EXEMPT: Final = False
"""The value of `KEY_LOGGED` for a message that no limit or hold applies to. It shares that option
because older nodes already reject it from clients, so it cannot enter a log through them."""

KEY_BYTES_MAX: Final = 255
KEYS_PER_QUEUE_MAX: Final = 200_000
"""Most keys that a queue knows. A node stores all of them in a checkpoint in one step."""
WEIGHT_MAX: Final = 1000
HOLD_MS_MAX: Final = 31 * 86_400_000
LARGEST: Final = 20
"""So many keys of a queue are in its status and in the metrics."""
KEYS_LISTED_MAX: Final = 1000
"""Most keys in one answer."""

KEYS: Final = "keys"
"""The kind of a `KeysQuestion`."""


def key_fault(value: object) -> str:
    """Return why a value cannot be a key; "" if it can. A number means its digits."""
    if type(value) is int:
        return ""
    if type(value) is not str:
        return f"must be a string or a whole number, not {word_for(value)}"
    size = len(value.encode(errors="replace"))
    return "" if size <= KEY_BYTES_MAX else f"has {size} bytes; {KEY_BYTES_MAX} are allowed"


# --- what consumers say -------------------------------------------------------------------

# `token` is that of the delivery. With another one nothing happens, because the message has been
# delivered again.


class StartMessage(ClientOperation, frozen=True, tag=110):
    """Say that the work on a message begins now, which a rate counts. Confirmed."""

    shard: int
    queue: int
    id: int
    token: int


class Start(ClientCommand, frozen=True, tag=24):
    """Note that the work has begun on a message that this session holds."""

    queue: int
    id: int
    token: int


class HoldMessage(ClientOperation, frozen=True, tag=111):
    """Release a message on which work has begun, and let its key wait. Confirmed."""

    shard: int
    queue: int
    id: int
    token: int
    hold_ms: int


class Hold(ClientCommand, frozen=True, tag=25):
    """Release a message that this session holds, and deliver nothing of its key for so long."""

    queue: int
    id: int
    token: int
    hold_ms: int


# --- what operators say -------------------------------------------------------------------


class KeySettings(msgspec.Struct, frozen=True, array_like=True):
    """What one key has of its own. None: the queue's limit for each key applies."""

    weight: int = 1
    running: int | None = None
    rate: Rate | None = None


USUAL: Final = KeySettings()


class SetKey(ClientOperation, frozen=True, tag=112):
    """Replace the settings of a key in a queue. The defaults remove them. Confirmed."""

    queue: str
    key: str
    weight: int = 1
    running: int = 0  #: 0: as the queue says
    rate: str = ""  #: as in "60/m"; "": as the queue says


class HoldKey(ClientOperation, frozen=True, tag=113):
    """Let a key in a queue wait for so long from now. 0 ends a hold. Confirmed."""

    queue: str
    key: str
    hold_ms: int


class KeyChange(ClientCommand, frozen=True, tag=26):
    """Replace the settings of a key, or the end of its hold. None: it stays as it is."""

    queue: int
    key: str
    settings: KeySettings | None = None
    hold_ms: int | None = None


# --- what people see ----------------------------------------------------------------------


class ListKeys(ClientOperation, frozen=True, tag=114):
    """Look at the keys of a queue that have the most ready messages. Reply: a `KeysView`."""

    queue: str
    limit: int = LARGEST
    key: str | None = None  #: only this one


class KeysQuestion(msgspec.Struct, frozen=True, array_like=True):
    """`ListKeys`, as the queue's shard is asked."""

    queue: int
    limit: int
    key: str | None


class KeyCount(msgspec.Struct, frozen=True):
    """How many messages a key has in a queue."""

    key: str  #: "": the messages without a key
    ready: int
    running: int  #: delivered and not ended, also if a worker has only fetched them ahead


class KeyView(msgspec.Struct, frozen=True, kw_only=True):
    """A key in a queue."""

    key: str  #: "": the messages without a key
    ready: int
    running: int  #: delivered and not ended, also if a worker has only fetched them ahead
    oldest_age_s: float | None = None  #: of its ready messages
    waits_for: str = ""
    """What keeps its ready messages back: hold, running-per-key, rate-per-key, running, rate; "":
    no limit does."""
    held_until_ms: int | None = None  #: Unix time
    weight: int = 1
    running_max: int | None = None  #: its own limit, or that of the queue for each key
    rate: str = ""  #: the same for its starts
    has_settings: bool = False  #: somebody has set its weight or its limits


class KeysView(msgspec.Struct, frozen=True, kw_only=True):
    """The keys of a queue, those with the most ready messages first."""

    keys: list[KeyView] = []
    total: int = 0  #: keys that the queue knows
    limits: dict[str, int | str] = {}  #: of the queue, as a policy has them


KeyOperation: TypeAlias = StartMessage | HoldMessage | SetKey | HoldKey | ListKeys
KeyCommand: TypeAlias = Start | Hold | KeyChange
