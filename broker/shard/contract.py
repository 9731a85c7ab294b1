"""The contract between a shard and the machines of the services."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, ClassVar, NamedTuple, Protocol, TypeAlias

import msgspec

from broker.shard.limits import Limits
from broker.shard.sessions import DoneAnswer as Remembered
from broker.shard.sessions import DoneOperations, SessionState
from broker.wire.base import Command
from broker.wire.commands import index_of
from broker.wire.effects import Effect
from broker.wire.queues import Transfer

Place: TypeAlias = Callable[[str, str], int]
"""(virtual host, queue name) -> shard. Equal on every replica, and never changes."""


class Refusal(NamedTuple):
    """Why an operation is refused. A refused operation has changed nothing.

    A machine's state includes the texts of its refusals, and replicas compare their states. So do
    not change a text that `apply` returns: during an upgrade, nodes of both versions must agree.
    """

    code: int
    text: str


class Last(NamedTuple):
    """An answer that comes after the effects of its operation. Other answers come before."""

    answer: Any


Answer: TypeAlias = Any
"""What the client is told of an operation.

None          the operation is done: a plain confirmation
`Refusal`     the operation is refused
`MISROUTED`   the operation is not done, and must be routed again
`Last`        one of the others, but after the operation's effects
an effect     this effect
all else      a `Reply` with this value
"""

Apply: TypeAlias = Callable[[Any], Answer]
"""Do what a command asks, and return the answer. The effects go into the `Context`, and come after
the answer. Nobody gets an answer to commands that no client has sent."""


Held: TypeAlias = tuple[int, str]
"""The id of a message, and the name of its queue."""


class TaskLedger:
    """What the queues of a shard tell of tasks and workers. This base class notes nothing."""

    def ended(self, vhost: str, queue: str, message: int, end: bytes) -> None:
        """Note that a run of a task has ended. end: an encoded `TaskEnd`."""

    def worker_came(self, session: int, vhost: str, worker: str, host: str, pid: str) -> None:
        """Note that a session which consumes here is a worker of Celery."""

    def worker_had(self, session: int, returned: list[Held], lost: list[Held]) -> None:
        """Note what a session held when it ended, in any order. lost: its running tasks."""


class Owner(NamedTuple):
    """Something that uses disk space, with the ids of its bodies. See `broker.wire.pressure`."""

    kind: str
    count_between: Callable[[int, int], int]
    ids_between: Callable[[int, int], array[int]]
    vhost: str = ""
    name: str = ""
    items: int | None = None  #: if a body has many; None: one for each id
    memory: int | None = None  #: approximate bytes; None: the usual amount for each item

    @classmethod
    def of_parts(
        cls,
        kind: str,
        count_between: Callable[[int, int], int],
        add_between: Callable[[int, int, list[array[int]]], None],
        vhost: str = "",
        name: str = "",
    ) -> Owner:
        """Return an owner that adds its ids to a list, in parts."""

        def ids_between(low: int, high: int) -> array[int]:
            parts: list[array[int]] = []
            add_between(low, high, parts)
            return array("Q", chain.from_iterable(parts))

        return cls(kind, count_between, ids_between, vhost, name)


RELEASED_MAX = 50_000


@dataclass(slots=True)
class Context:
    """What all machines of a shard share. The shard keeps these values up to date."""

    shard: int
    shards: int  #: number of shards in the cluster
    place: Place
    limits: Limits  #: in force until the log sets others
    index: int = 0  #: index of the entry that is being applied
    now_ms: int = 0  #: time of the entry, which never goes back
    id: int = 0  #: of the command that is being applied
    effects: list[Effect] = field(default_factory=list)  #: of the entry, in order
    sessions: dict[int, DoneOperations] = field(default_factory=dict)
    """What each session has done in this shard. Shard 0 removes a session from here itself when the
    session ends."""
    freed_bytes: int = 0
    """Of large commands that the machines have let go, since the start; not part of the state."""
    features: int = 0
    """The newest `Feature` that the log has enabled in this shard. A machine checks it before it
    applies a command differently than an earlier release does."""
    why_ended: str = ""  #: the reason of the `SessionDown` that is being applied
    ledger: TaskLedger = field(default_factory=TaskLedger)  #: the machine for tasks sets it
    released: set[int] | None = None
    """While the node is short of space: entries that may have dead bodies now, for the sweeper.
    Not part of the state."""

    def release(self, ids: Iterable[int]) -> None:
        if self.released is not None and len(self.released) < RELEASED_MAX:
            self.released.update(map(index_of, ids))


_NOTHING = msgspec.Raw(b"\x90")
"""An empty array: each field has its default."""


class MachineState(msgspec.Struct, frozen=True, array_like=True):
    """A checkpoint of a shard: all of its state except the bodies.

    Each service has its own fields, and only that service can read them. New fields come at the
    end.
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


class Machine(Protocol):
    """What one service keeps in a shard. Methods that have a body here are optional."""

    for_clients: ClassVar[tuple[type[Command], ...]] = ()
    """Commands that do nothing if the broker itself gives them, as session 0."""

    def __init__(self, context: Context) -> None:
        """Create an empty machine."""

    def commands(self) -> Mapping[type[Command], Apply]:
        """Return the commands that this machine applies, and no other, with a method for each."""

    def pass_time(self) -> None:
        """Do what is due at the beginning of an entry, as far as one entry may."""
        return

    def end_entry(self, ids_between: Callable[[int, int], array[int]]) -> None:
        """Do what can wait until an entry is applied.

        ids_between: like the method, but for all machines together.
        """
        return

    def admits(self, session: int) -> bool:
        """Return whether a session may send its first operation to this shard."""
        return True

    def answer_again(self, command: Any, answer: Remembered) -> Remembered | None:
        """Return the answer to a repeated operation.

        None: the old answer is void, and the operation is done once more.
        """
        return answer

    def due_ms(self) -> int | None:
        """Return when something is next due by time, in Unix ms; None if nothing is."""
        return None

    def end_session(self, session: int) -> None:
        """Remove what a session had, because the session has ended."""
        return

    def ids_between(self, low: int, high: int) -> array[int]:
        """Return the ids in [low, high] of commands whose bytes are still needed, ascending."""
        return array("Q")

    def count_between(self, low: int, high: int) -> int:
        """Return the number of these commands."""
        return 0

    def bodiless_count(self) -> int:
        """Return the number of items that outlive their commands, such as deduplication ids."""
        return 0

    def removed_between(self, low: int, high: int) -> set[int]:
        """Return those of these ids that are only needed to finalize a removed task."""
        return set()

    def owners(self) -> Iterable[Owner]:
        """Return the owners of the bodies. Entries may be applied during the iteration."""
        return ()

    def has_ready(self, queue: int) -> bool:
        """Return whether messages of a queue wait only for a consumer with room."""
        return False

    def sizes(self) -> Mapping[str, int]:
        """Return how much the machine holds, by the names of `ShardStatus`."""
        return {}

    def save(self) -> dict[str, Any]:
        """Return the state without bodies: this service's fields of `MachineState`.

        A large field can be `Deferred`.
        """

    def save_session(self, session: int) -> dict[str, Any]:
        """Return this service's fields of a session's `SessionState`."""
        return {}

    def load(self, state: MachineState) -> None:
        """Load a saved state."""

    def check(self) -> None:
        """Assert the invariants that hold between two entries. Slow if the state is large."""
        return
