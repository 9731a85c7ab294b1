"""The interface between a shard and the state machines of its services."""

from array import array
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, ClassVar, NamedTuple, Protocol

import msgspec

from broker.core.shard.ended_sessions import EndedSessions, EndedState
from broker.core.shard.limits import Limits
from broker.core.shard.rules import Rules
from broker.core.shard.sessions import AppliedOperations, SessionState
from broker.core.shard.sessions import CachedResponse as Remembered
from broker.wire.base import Command
from broker.wire.commands import index_of
from broker.wire.effects import Effect
from broker.wire.queues import Transfer

Place = Callable[[str, str], int]
"""Function that maps (virtual host, queue name) to a shard, identically on every replica."""


class Refusal(NamedTuple):
    """The error code and message of a rejected operation, which has had no effect.

    Replicas must agree on the code, but may word the message differently. `apply` must therefore
    neither branch on the message nor store it anywhere but in the session's cached responses.
    """

    code: int
    text: str


class ReplyAfterEffects(NamedTuple):
    """Wraps a response that must follow the operation's effects instead of preceding them."""

    answer: Any


Answer = Any
"""The result of an operation, which determines the response to the client.

- None means success, and the client receives a plain confirm.
- A `Refusal` means that the operation was rejected.
- `MISROUTED` means that the operation was not performed and must be routed again.
- `ReplyAfterEffects` wraps a response that is sent after the operation's effects.
- An effect is sent unchanged.
- Any other value is sent in a `Reply`.
"""

type Apply = Callable[[Any], Answer]
"""Function that applies a command and returns its `Answer`.

It appends effects to the `Context`, and they are emitted after the response. The result is
discarded if the command did not come from a client.
"""


type InFlightMessage = tuple[int, str]
"""A (message ID, queue name) pair."""


class TaskLedger:
    """Receives task and worker events from a shard's queues. The base class ignores them."""

    def record_run_end(
        self, vhost: str, queue: str, message: int, end: bytes, *, is_hold: bool = False
    ) -> None:
        """Record that a task run has finished. `end` is an encoded `TaskEnd`."""

    def interrupted_ms(self, message: int) -> int:
        """Return when a task was last interrupted, or 0. Not for `apply`, as replicas differ."""
        return 0

    def history_limits(self) -> tuple[int, int]:
        """Return the task history's age limit in ms and its size limit. Valid on shard 0."""
        return 0, 0

    def record_worker_connected(
        self, session: int, vhost: str, worker: str, host: str, pid: str
    ) -> None:
        """Record that a session consuming from this shard is a Celery worker."""

    def record_worker_in_flight(
        self, session: int, returned: list[InFlightMessage], lost: list[InFlightMessage]
    ) -> None:
        """Record the in-flight messages of a session that has ended, in no particular order.

        `returned` are the requeued messages, and `lost` are the tasks that were running.
        """


ITEM_MEMORY_BYTES = 40


class SpaceOwner(NamedTuple):
    """A queue or other object that uses disk space, with the IDs of its stored bodies.

    See `broker.wire.pressure`.
    """

    kind: str
    count_between: Callable[[int, int], int]
    ids_between: Callable[[int, int], array[int]]
    vhost: str = ""
    name: str = ""
    items: int | None = None  #: item count if a body holds several; None means one per ID
    memory: int | None = None  #: approximate bytes; None means the default size per item
    index_bytes: int = 0  #: approximate memory in addition to the default size per item

    def estimate_memory(self, items: int) -> int:
        """Return the approximate number of bytes of memory that the owner's `items` items use."""
        if self.memory is not None:
            return self.memory
        return (ITEM_MEMORY_BYTES * items + self.index_bytes) if items else 0

    @classmethod
    def of_parts(
        cls,
        kind: str,
        count_between: Callable[[int, int], int],
        add_between: Callable[[int, int, list[array[int]]], None],
        vhost: str = "",
        name: str = "",
    ) -> SpaceOwner:
        """Create a `SpaceOwner` for an object whose IDs are split across several arrays.

        `add_between(low, high, parts)` must append those arrays to the list `parts`.
        """

        def ids_between(low: int, high: int) -> array[int]:
            parts: list[array[int]] = []
            add_between(low, high, parts)
            return array("Q", chain.from_iterable(parts))

        return cls(kind, count_between, ids_between, vhost, name)


RELEASED_MAX = 50_000


@dataclass(slots=True)
class Context:
    """State shared by all state machines of a shard and kept up to date by the shard."""

    shard: int
    shards: int  #: number of shards in the cluster
    place: Place
    limits: Limits  #: in effect until a log entry changes them
    index: int = 0  #: index of the entry being applied
    now_ms: int = 0  #: timestamp of the entry; never decreases
    rate_offset_ms: int = 0  #: how far `rate_ms` is ahead of `now_ms`
    id: int = 0  #: ID of the command being applied
    effects: list[Effect] = field(default_factory=list)  #: the entry's effects, in order
    sessions: dict[int, AppliedOperations] = field(default_factory=dict)
    """Completed operations of each session in this shard.

    On shard 0, the service's state machine removes a session from here when it ends.
    """
    ended: EndedSessions = field(default_factory=EndedSessions)
    freed_bytes: int = 0
    """Total size of the large commands that became garbage since startup. Not replicated."""
    rules: Rules = field(default_factory=lambda: Rules(0))  #: those of the shard's feature level
    session_end_reason: str = ""  #: reason given by the `SessionDown` being applied
    ledger: TaskLedger = field(default_factory=TaskLedger)  #: set by the tasks state machine
    released: set[int] | None = None
    """Indices of log entries that may have become garbage, for the sweeper to examine first.

    Tracked only while the node is low on disk space. Not replicated.
    """

    @property
    def rate_ms(self) -> int:
        """The time of rate limits and holds, which never stops; see `rate_clock.py`."""
        return self.now_ms + self.rate_offset_ms

    def release(self, ids: Iterable[int]) -> None:
        if self.released is not None and len(self.released) < RELEASED_MAX:
            self.released.update(map(index_of, ids))


_NOTHING = msgspec.Raw(b"\x90")
"""An empty msgpack array, which decodes to a struct with all default values."""


class MachineState(msgspec.Struct, frozen=True, array_like=True):
    """A shard's checkpoint: its entire state except message bodies.

    Each service has its own fields, which are opaque to the others. Add new fields only at the end.
    """

    format: int
    shard: int
    applied: int
    now_ms: int
    queues: msgspec.Raw
    sessions: list[SessionState]
    topology: msgspec.Raw
    registry: msgspec.Raw
    topology_index: int = 0
    limits: Limits | None = None
    limits_index: int = 0
    members: msgspec.Raw = _NOTHING
    results: msgspec.Raw = _NOTHING
    transfers: list[Transfer] = []
    next_transfer: int = 1
    keys: bytes = b""
    entry_times: bytes = b""
    locks: msgspec.Raw = _NOTHING
    cache: msgspec.Raw = _NOTHING
    access: msgspec.Raw = _NOTHING
    tasks: msgspec.Raw = _NOTHING
    features: int = 0
    ends: msgspec.Raw = _NOTHING
    webhooks: msgspec.Raw = _NOTHING
    ended_sessions: EndedState = []
    mutes: msgspec.Raw = _NOTHING
    rate_offset_ms: int = 0
    is_time_stopped: bool = False
    backups: msgspec.Raw = _NOTHING
    steps: list[tuple[int, list[bytes]]] = []  #: the first field of format 7
    logouts: msgspec.Raw = _NOTHING  #: the first field of format 8
    argument_owners: msgspec.Raw = _NOTHING


class Machine(Protocol):
    """The interface of a service's replicated state machine in a shard.

    Methods that have a default implementation are optional.
    """

    for_clients: ClassVar[tuple[type[Command], ...]] = ()
    """Command types that are ignored when the broker itself submits them (as session 0)."""

    def __init__(self, context: Context) -> None:
        """Create an empty state machine."""

    def commands(self) -> Mapping[type[Command], Apply]:
        """Return the handler for each command type that this state machine owns."""

    def process_timers(self) -> None:
        """Process expired timers at the start of an entry, up to the per-entry limit."""
        return

    def end_entry(self, ids_between: Callable[[int, int], array[int]]) -> None:
        """Perform work that was deferred until all commands of a log entry have been applied.

        The `ids_between` argument works like `Machine.ids_between`, but covers all state machines
        of the shard.
        """
        return

    def admits(self, session: int) -> bool:
        """Return whether to accept a session that sends its first operation to this shard."""
        return True

    def replay_response(self, command: Any, answer: Remembered) -> Remembered | None:
        """Return the response to a retried operation, given the cached response `answer`.

        Return None if the cached response is no longer valid and the operation must be applied
        again.
        """
        return answer

    def due_ms(self) -> int | None:
        """Return the Unix time in milliseconds of the next timer, or None if there is none."""
        return None

    def rate_due_ms(self) -> int | None:
        """Return the `Context.rate_ms` of the next timer that uses it, or None if there is none."""
        return None

    def expiry_ms(self) -> int | None:
        """Return the Unix time of the next deadline that the service handles on ticks, or None."""
        return None

    def end_session(self, session: int) -> None:
        """Release the resources of a session that has ended."""
        return

    def ids_between(self, low: int, high: int) -> array[int]:
        """Return the sorted IDs in [low, high] of commands whose data is still needed."""
        return array("Q")

    def count_between(self, low: int, high: int) -> int:
        """Return the number of commands in [low, high] whose data is still needed."""
        return 0

    def bodiless_count(self) -> int:
        """Return the number of items that have no stored body, such as deduplication IDs."""
        return 0

    def removed_between(self, low: int, high: int) -> set[int]:
        """Return the IDs in [low, high] that are only needed to finalize a removed task."""
        return set()

    def owners(self) -> Iterable[SpaceOwner]:
        """Return the queues and other objects that use disk space, for usage estimates.

        Log entries may be applied while the caller iterates over the result.
        """
        return ()

    def has_ready(self, queue: int) -> bool:
        """Return whether a queue has ready messages that are waiting for consumer capacity."""
        return False

    def queue_count(self) -> int:
        """Return the number of queues, each of which `count_between` and `owners` visit."""
        return 0

    def sizes(self) -> Mapping[str, int]:
        """Return the state machine's item counts, keyed by `ShardStatus` field name."""
        return {}

    def save(self) -> dict[str, Any]:
        """Return this service's `MachineState` fields, which exclude message bodies.

        A large field can be returned as `Deferred`.
        """

    def save_session(self, session: int) -> dict[str, Any]:
        """Return this service's `SessionState` fields for a session."""
        return {}

    def load(self, state: MachineState) -> None:
        """Replace the current state with the one from a checkpoint."""

    def check(self) -> None:
        """Assert the invariants that hold between entries. Slow for a large state."""
        return
