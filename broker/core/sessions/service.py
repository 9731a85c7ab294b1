"""The interface between a node and its services: queues, results, locks and caches.

A service's replicated state lives in a state machine in each shard, and its `Service` class
implements everything else. An operation passes through these steps:

    1. `route`, on the client's node, selects the shard for a command or query.
    2. `before_log`, on the shard's leader, may delay the command.
    3. The command is appended to the log, and the state machine applies it on every replica.
    4. `execute_effect`, on the leader, executes the state machine's effects.
    5. `after_log`, on the leader, reacts to the applied command.

Each service declares the types that these hooks handle. The node never calls a hook that a service
does not override.
"""

from collections.abc import Callable, Container, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, ClassVar, Concatenate

from broker.core.cluster.clock import AwakeClock
from broker.core.cluster.cluster import Cluster
from broker.core.metadata.records import QueueRecord
from broker.core.sessions.combined_status import CountedQueue
from broker.core.sessions.notices import SessionNotifier
from broker.core.sessions.queries import QueryDispatcher
from broker.core.sessions.sessions import LocalSessions
from broker.core.sessions.topology_reads import TopologyReads
from broker.core.shard.applied_entry import AppliedEntry
from broker.core.shard.contract import Machine
from broker.core.shard.shard import Shard
from broker.wire.base import Command
from broker.wire.plans import Caller, Place, Plan
from broker.wire.status import QueueContent


@dataclass(frozen=True, slots=True)
class Host:
    """The node components that are available to services."""

    cluster: Cluster
    sessions: LocalSessions
    relay: SessionNotifier
    reads: TopologyReads
    clock: AwakeClock
    ask_nodes: Callable[[str, Callable[[Any], None]], None]
    """Function that queries all nodes and passes their merged `NodeReport` to a callback.

    See `Inspector.query_nodes`.
    """


class Service:
    """Base class for services. Subclasses override the hooks that they need.

    To run work before the next outgoing frames are sent, a service calls `Cluster.defer`.
    """

    machine: ClassVar[type[Machine] | None] = None
    """The state machine class that holds the service's state in each shard."""
    operations: ClassVar[tuple[type, ...]] = ()  #: client operations that `route` handles
    delayed: ClassVar[tuple[type[Command], ...]] = ()  #: commands that `before_log` handles
    effects: ClassVar[tuple[type, ...]] = ()  #: effects that `execute_effect` handles
    commands: ClassVar[tuple[type[Command], ...]] = ()
    """Commands that `after_log` handles."""

    def route(self, caller: Caller, operation: Any, fresh: bool) -> Plan:
        """Return the routing plan for a client operation.

        `fresh` means that the local topology has just been brought up to date.
        """
        raise NotImplementedError

    def register(self, questions: QueryDispatcher) -> None:
        """Register the service's query handlers."""

    def before_log(self, shard: Shard, session: int, command: bytes, topology: int) -> None:
        """Add a session's command to the inbox of a locally led shard, possibly after a delay.

        `topology` is the metadata shard's applied index at the time the command was routed.
        """
        raise NotImplementedError

    def execute_effect(self, entry: AppliedEntry, effect: Any) -> None:
        """Execute an effect of the service's state machine. Called on the shard's leader."""

    def after_log(self, entry: AppliedEntry, command: Any) -> None:
        """React to an applied command. Called on the shard's leader."""

    def lead(self, shard: Shard) -> None:
        """Take over a shard after this node has become its leader and applied its log."""

    def follow(self, number: int) -> None:
        """Discard the leader state of a shard that this node no longer leads."""

    def transferred(self, source: int, place: Place, seqs: list[int]) -> None:
        """Handle confirms for commands that one shard sent to another shard or node.

        `source` is the sending shard, which this node leads, and `place` is the target. A shard
        sends such commands with the negative session ID -(shard + 1).
        """

    def misrouted(self, source: int, place: Place, seqs: list[int]) -> None:
        """Handle commands from shard `source` whose queue was not found at `place`."""

    def resynced(self, number: int) -> None:
        """Resend pending commands to a shard after a leader change or lost frames."""

    def metadata_changed(self, applied: AppliedEntry) -> None:
        """React to an entry of the metadata shard. Called on every node."""

    def metadata_restored(self) -> None:
        """Reconcile with the metadata shard after it was restored from a snapshot."""

    def tick(self) -> None:
        """Run time-based work. Called about 20 times per second."""

    def run_maintenance(self) -> None:
        """Run periodic checks for work that no event has triggered. Called once a second."""

    def pins_session(self, session: int) -> bool:
        """Return whether a session would lose messages by moving to another node."""
        return False

    def in_flight_counts(self, session: int) -> list[tuple[int, bool]]:
        """Return how many messages each consumer in a session has in flight.

        Only shards on this node are included. Each count is paired with a flag that is True if the
        consumer's tasks are lost, rather than requeued, when the session ends.
        """
        return []

    def find_queues(self, having: QueueContent, skipped: Container[int]) -> Iterator[int]:
        """Yield the IDs of the local queues that may have a content, except in `skipped` shards."""
        return iter(())

    def count_queues(self, records: list[QueueRecord], *, led_only: bool) -> Iterator[CountedQueue]:
        """Count each queue when the iterator reaches it, skipping those that no longer exist.

        `led_only` selects the queues that this node leads or hosts in memory.
        """
        return iter(())

    def capture_status(self) -> Callable[[], dict[str, Any]]:
        """Capture the service's status and return a function that builds `NodeStatus` fields.

        The returned function can be called from any thread.
        """
        return dict

    def build_report(self, what: str) -> dict[str, Any]:
        """Return the `NodeReport` fields that this service contributes on this node.

        Called on every node to build a cluster-wide status.
        """
        return {}


Route = Callable[[Caller, Any, bool], Plan]
type BeforeLog = Callable[[Shard, int, bytes, int], None]
type EntryHandler = Callable[[AppliedEntry, Any], None]


class Services:
    """A node's services, with a dispatch table for each hook."""

    def __init__(self, services: Iterable[Service]) -> None:
        self.all = every = tuple(services)
        self.route: dict[type, Route] = _build_dispatch_table(
            (each.operations, each.route) for each in every
        )
        self.execute_effect: dict[type, EntryHandler] = _build_dispatch_table(
            (each.effects, each.execute_effect) for each in every
        )
        delayed: dict[type, BeforeLog] = _build_dispatch_table(
            (each.delayed, each.before_log) for each in every
        )
        self.before_log = {tag_of(kind): before_log for kind, before_log in delayed.items()}
        """The `before_log` hooks by command tag, which can be read without decoding the command."""
        self.after_log: dict[type, tuple[EntryHandler, ...]] = {
            kind: tuple(each.after_log for each in every if kind in each.commands)
            for kind in {kind for each in every for kind in each.commands}
        }
        self.lead = self._overrides_of(Service.lead)
        self.transferred = self._overrides_of(Service.transferred)
        self.misrouted = self._overrides_of(Service.misrouted)
        self.resynced = self._overrides_of(Service.resynced)
        self.follow = self._overrides_of(Service.follow)
        self.metadata_changed = self._overrides_of(Service.metadata_changed)
        self.metadata_restored = self._overrides_of(Service.metadata_restored)
        self.tick = self._overrides_of(Service.tick)
        self.pins_session = self._overrides_of(Service.pins_session)
        self.in_flight_counts = self._overrides_of(Service.in_flight_counts)
        self.run_maintenance = self._overrides_of(Service.run_maintenance)
        self.find_queues = self._overrides_of(Service.find_queues)
        self.count_queues = self._overrides_of(Service.count_queues)
        self.capture_status = self._overrides_of(Service.capture_status)
        self.build_report = self._overrides_of(Service.build_report)

    def _overrides_of[**Given, Answer](
        self, hook: Callable[Concatenate[Service, Given], Answer]
    ) -> tuple[Callable[Given, Answer], ...]:
        """Return the bound methods of the services that override `hook`."""
        name = hook.__name__
        return tuple(
            getattr(each, name) for each in self.all if getattr(type(each), name) is not hook
        )


def _build_dispatch_table[T](parts: Iterable[tuple[tuple[type, ...], T]]) -> dict[type, T]:
    """Map each type to its handler, asserting that only one service claims it."""
    owners: dict[type, T] = {}
    for kinds, method in parts:
        for kind in kinds:
            assert kind not in owners, f"{kind.__name__} is claimed by two services"
            owners[kind] = method
    return owners


def tag_of(kind: type[Command]) -> int:
    """Return the numeric tag that identifies a command type in its encoding."""
    tag = kind.__struct_config__.tag
    assert isinstance(tag, int), kind
    return tag
