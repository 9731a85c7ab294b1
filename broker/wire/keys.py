"""Protocol for fairness keys, which determine the order and rate of delivery within a queue.

A fairness key is a string that identifies a tenant, such as "customer-17". A publisher sets it in
the `x-key` header. The publisher's node copies it to the `KEY_LOGGED` option of `Enqueue`, from
which the queue's `FairScheduler` gets it. Messages without a key share the key "".

The limits are defined in `key_limits.py`. The message option `key` is unrelated; see `task_key`.
"""

from typing import Annotated, Final, NamedTuple

import msgspec

from broker.wire.base import ClientCommand, ClientOperation, describe_type
from broker.wire.key_limits import Rate

KEY: Final = "x-key"
"""Name of the header that contains a message's fairness key."""

KEY_LOGGED: Final = "key-name"
"""Name of the option that stores the fairness key in the log. A node writes it only if all nodes
support fairness keys.
"""

EXEMPT: Final = False
"""The value of the `KEY_LOGGED` option for a message that no limit or hold applies to.

Nodes reject that option from clients, so a client cannot get an exemption into the log.
"""

KEY_BYTES_MAX: Final = 255
KEYS_PER_QUEUE_MAX: Final = 200_000
"""Maximum number of fairness keys per queue.

The number is limited because a checkpoint serializes all keys in one step.
"""
WEIGHT_MAX: Final = 1000
HOLD_MS_MAX: Final = 31 * 86_400_000
TOP_KEYS: Final = 20
"""Number of fairness keys per queue that appear in the status and the metrics."""
KEYS_LISTED_MAX: Final = 1000
"""Maximum number of fairness keys in one response."""

KEYS: Final = "keys"
"""The name under which a `KeysQuestion` query is sent to a shard."""
PURGE_PREVIEW: Final = "keys.preview"
"""The name under which a `PurgeQuestion` query is sent to a shard."""


def key_error(value: object) -> str:
    """Return why a value is not a valid fairness key, or "" if it is valid.

    An integer is equivalent to its decimal string.
    """
    if type(value) is int:
        return ""
    if type(value) is not str:
        return f"must be a string or a whole number, not {describe_type(value)}"
    size = len(value.encode(errors="replace"))
    if size <= KEY_BYTES_MAX:
        return ""
    return f"is {size} bytes long, but only {KEY_BYTES_MAX} bytes are allowed"


# --- consumer operations ------------------------------------------------------------------

# `token` is the delivery's fencing token. An operation with a stale token is ignored, because the
# message has been redelivered.


class StartMessage(ClientOperation, frozen=True, tag=110):
    """Report that a message's task is starting, for rate limiting. Confirmed."""

    shard: int
    queue: int
    id: int
    token: int


class Start(ClientCommand, frozen=True, tag=24):
    """Record that the session has started the task of one of its in-flight messages."""

    queue: int
    id: int
    token: int


class HoldMessage(ClientOperation, frozen=True, tag=111):
    """Requeue a message whose task has started, and put its fairness key on hold. Confirmed."""

    shard: int
    queue: int
    id: int
    token: int
    hold_ms: int
    end: bytes = b""  #: the run's encoded `TaskEnd`


class Hold(ClientCommand, frozen=True, tag=25):
    """Requeue an in-flight message, and put its fairness key on hold for `hold_ms`."""

    queue: int
    id: int
    token: int
    hold_ms: int
    end: bytes = b""  #: logged from `Release.V0_6`, because earlier replicas would ignore it


# --- operator operations ------------------------------------------------------------------


class KeySettings(msgspec.Struct, frozen=True, array_like=True):
    """Settings of a single fairness key. None means that the queue's per-key limit applies."""

    weight: int = 1
    running: int | None = None
    rate: Rate | None = None


DEFAULT_KEY_SETTINGS: Final = KeySettings()


class SetKey(ClientOperation, frozen=True, tag=112):
    """Replace the settings of a fairness key. Default values remove the override. Confirmed."""

    queue: str
    key: str
    weight: int = 1
    running: int = 0  #: 0: use the queue's limit
    rate: str = ""  #: for example "60/m"; "": use the queue's limit


class HoldKey(ClientOperation, frozen=True, tag=113):
    """Put a fairness key on hold for `hold_ms`. A value of 0 lifts the hold. Confirmed."""

    queue: str
    key: str
    hold_ms: int


class KeyChange(ClientCommand, frozen=True, tag=26):
    """Change the settings or the hold of a fairness key. Fields that are None are unchanged."""

    queue: int
    key: str
    settings: KeySettings | None = None
    hold_ms: int | None = None


_MessageId = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
PurgeCursor = tuple[_MessageId, _MessageId]
"""The position of a purge: (id of the last message examined, id of the last one to examine)."""


class PurgeKey(ClientOperation, frozen=True, tag=127):
    """Remove the next waiting messages of a fairness key. Reply: a `PurgeStep`."""

    queue: str
    key: str
    after: PurgeCursor | None = None  #: `next` from the previous step
    dry_run: bool = False


class KeyPurge(ClientCommand, frozen=True, tag=149):
    """Remove the next waiting messages of a fairness key. Returns a `PurgeStep`."""

    queue: int
    key: str
    after: PurgeCursor | None
    by: str = ""  #: as in `Purge`


class PurgeQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The query that a dry run of `PurgeKey` sends to the queue's shard."""

    queue: int
    key: str
    after: PurgeCursor | None


class PurgeStep(NamedTuple):
    """The numbers of messages that one step of a key's purge removed, by state."""

    ready: int = 0
    scheduled: int = 0
    set_aside: int = 0
    next: tuple[int, int] | None = None  #: None: the purge is complete


# --- inspection ---------------------------------------------------------------------------


class ListKeys(ClientOperation, frozen=True, tag=114):
    """List a queue's fairness keys with the most ready messages. Reply: a `KeysView`."""

    queue: str
    limit: int = TOP_KEYS
    key: str | None = None  #: list only this key


class KeysQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The query that `ListKeys` sends to the queue's shard."""

    queue: int
    limit: int
    key: str | None


class KeyCount(msgspec.Struct, frozen=True):
    """Message counts for one fairness key in a queue."""

    key: str  #: "": messages without a key
    ready: int
    running: int  #: in flight, including messages that a worker has only prefetched
    is_held: bool = False


class KeyView(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a fairness key in a queue."""

    key: str  #: "": messages without a key
    ready: int
    running: int  #: in flight, including messages that a worker has only prefetched
    oldest_age_s: float | None = None  #: age of the key's oldest ready message
    waits_for: str = ""
    """The limit that blocks the key's ready messages: hold, running-per-key, rate-per-key, running
    or rate. It is "" if they are not blocked.
    """
    held_until_ms: int | None = None  #: Unix time
    weight: int = 1
    running_max: int | None = None  #: the key's concurrency limit, or the queue's per-key limit
    rate: str = ""  #: the key's rate limit, or the queue's per-key rate limit
    has_settings: bool = False  #: the key has its own weight or limits


class KeysView(msgspec.Struct, frozen=True, kw_only=True):
    """The fairness keys of a queue, sorted by number of ready messages, largest first."""

    keys: list[KeyView] = []
    total: int = 0  #: number of keys that the queue tracks
    limits: dict[str, int | str] = {}  #: the queue's limits, in the format of policy settings


KeyOperation = StartMessage | HoldMessage | SetKey | HoldKey | ListKeys | PurgeKey
KeyCommand = Start | Hold | KeyChange | KeyPurge
