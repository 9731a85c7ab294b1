"""Simulated node that starts, and is rebuilt, as `broker.server.startup` has a process do it."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from broker.core.cluster.members.data_state import Contents, DataState, DataVerdict, decide
from broker.core.cluster.members.identity import (
    ClusterIdentity,
    decode_join_response,
    encode_identity,
    encode_join,
    founding_identity,
)
from broker.core.cluster.members.membership import NAME
from broker.core.shard.opening import voters
from broker.server.engine import Engine
from broker.server.rebuilding import CHECK_S
from broker.server.startup import REOPEN_S
from broker.wire.peers import Cause, decode_peer_frame
from broker.wire.pressure import DISK
from raftlog.memory_store import MemoryStore
from tests.simulation.node import SimNode
from tests.simulation.repair.startup import Founding, Joining
from tests.simulation.violation import Violation
from tests.support.stored_bytes import stored_bytes


@dataclass(eq=False)
class Directory:
    """Contents of a data directory."""

    store: MemoryStore
    charter: ClusterIdentity
    is_old_copy: bool = False  #: it lacks writes, which the node has to find out
    has_damaged_record: bool = False  #: which only the scrubber reads
    is_requested: bool = False  #: `raftmq node rebuild` has marked it
    unusable: Cause | None = None  #: it cannot be opened, or is marked as outdated

    @property
    def awaits_rebuild(self) -> bool:
        return self.has_damaged_record or self.is_requested


class RepairNode(SimNode):
    """Node whose data directory can be exchanged. It counts as `wiped` until it is whole again."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.founds = bool(self.disk.storages)  #: it has `--cluster-nodes` instead of `--join`
        charter = founding_identity(self.config)
        self.directory = Directory(self.disk, charter) if self.founds else None
        self.unmounted: list[Directory] = []  #: earlier directories, which may reappear
        self.discarded: list[Directory] = []  #: given up by the node itself, and not checked yet
        self.startup: Founding | Joining | None = None
        self.volume: Directory | None = None  #: mounted over `directory`, which may still be open
        self.examined = Contents()  #: what `startup` is based on
        self.no_new_cluster = False
        self._verdict: DataVerdict | None = None  #: with which this process has stopped its engine
        self._peers: list[str] = []  #: those of that engine
        self.last_response = ""
        self.seen: Counter[str] = Counter()
        self._disks = 0
        self._guarded_bytes = 0  #: the capacity, if the node has had to keep a reserve of it

    # --- data directory -------------------------------------------------------------------

    def new_disk_id(self) -> bytes:
        self._disks += 1
        return self._disk_id(self._disks)

    def mount(self, directory: Directory | None) -> None:
        """Kill the process and exchange its data directory. None is an empty one."""
        self.crash()
        self._exchange(directory)

    def _examine(self) -> Contents:
        found = self.volume or self.directory
        if found is None:
            return Contents()
        outdated = "marked" if found.unusable is Cause.OUTDATED else ""
        return Contents(found, True, found.store.disk_id, found.is_requested, outdated)

    def has_entries(self) -> bool:
        """Return whether the data path leads to a store that has a log."""
        found = self.volume or self.directory
        return bool(found) and any(log.last_index() for log in found.store.storages.values())

    def _exchange(self, directory: Directory | None) -> None:
        self.volume = None
        if self.directory is not None:
            self.unmounted.append(self.directory)
        self.unmounted = [each for each in self.unmounted if each is not directory]
        self.directory = directory
        self.disk = directory.store if directory else MemoryStore({}, b"")
        self._world.note(f"{self.name} has the disk {self.disk.disk_id!r}")

    def lose_disk(self) -> None:
        self.wiped = True
        self.mount(None)

    def create_directory(self, charter: ClusterIdentity, *, founds: bool = False) -> None:
        """Set any data aside, and start with a new directory."""
        if self.directory is not None:
            self.discarded.append(self.directory)
        store = MemoryStore(
            voters(self.config) if founds else {}, charter.disk or self.new_disk_id()
        )
        self.mount(Directory(store, charter))
        self.start()

    # --- space ----------------------------------------------------------------------------

    def _measure(self, engine: Engine) -> None:
        was_aside = engine.pressure.report.is_aside
        super()._measure(engine)
        self.seen["nodes that stood aside"] += engine.pressure.report.is_aside and not was_aside
        if DISK not in engine.pressure.outvoted:
            self._guarded_bytes = 0
        elif not self._writing and not engine.has_work():
            self._guarded_bytes = self._capacity

    def _end(self, boot: int) -> None:
        """Fail a write whose entries exceed the disk, which restarts the node."""
        size = sum(len(entry.data) for write in self._writing for entry in write.entries)
        is_running = self.boots == boot and not self.paused
        if not (is_running and size and 0 < self._capacity < stored_bytes(self.disk) + size):
            super()._end(boot)
            return
        if self._guarded_bytes == self._capacity and size > self._reserve:
            raise Violation("an outvoted disk does not overflow", f"{size} bytes on {self.name}")
        self.seen["failed writes"] += 1
        self._writing = []
        self.crash_for(1000 * REOPEN_S)

    # --- lifecycle ------------------------------------------------------------------------

    def start(self) -> None:
        if self.startup is not None:
            return
        if self.volume is not None:
            self._exchange(self.volume)
        self.examined, earlier = self._examine(), self._verdict
        if self.directory and self.directory.unusable is Cause.DAMAGED:
            earlier = DataVerdict(DataState.DAMAGED, stamp=self.directory)  # opening it fails
        verdict = decide(self.examined, earlier)
        if self.directory is None:
            # An operator who removes a founder also corrects the settings that name it.
            self.founds &= not any(node.gone for node in self._nodes.values())
            if self.founds and not self.no_new_cluster:
                self.begin_startup(Founding(self))
                return
        if verdict.state is not DataState.USABLE:
            self.begin_startup(Joining(self, self._peers or self._nodes, verdict))
            return
        charter = self.directory.charter
        self._first_nodes, self.incarnation = charter.first_nodes(self.config), charter.incarnation
        self.disk._meta[NAME] = encode_identity(charter)
        super().start()
        self._plan_rebuild(self.engine)

    def crash(self) -> None:
        self.startup, self._verdict, self._peers = None, None, []
        if self.engine is not None:
            super().crash()

    def crash_for(self, down_ms: float) -> bool:
        if self.startup is None:
            return super().crash_for(down_ms)
        self.crash()
        self._world.after(down_ms, self.restart)
        return True

    def _leave(self, engine: Engine) -> None:
        if engine.verdict.state.cause is None:
            super()._leave(engine)
            return
        if engine.verdict.state is DataState.OUTDATED:
            self.directory.unusable = Cause.OUTDATED
        self.stop_for_rebuild(engine.verdict)

    def stop_for_rebuild(self, verdict: DataVerdict) -> None:
        self._world.note(f"{self.name} stops to be rebuilt: {verdict.state.value}")
        if verdict.state is DataState.OUTDATED and not self.directory.is_old_copy:
            raise Violation("no false outdated disk", f"{self.disk.disk_id!r} has all its writes")
        peers, self.wiped = self.engine.endpoints(), True
        self.crash()
        self._verdict, self._peers = verdict._replace(stamp=self.directory), list(peers)
        self.start()

    def _plan_rebuild(self, engine: Engine) -> None:
        """Do the work of the scrubber and of `DataWatcher`, as long as an engine runs."""
        if self.engine is not engine:
            return
        if (cause := engine.due_rebuild) is not None and not self.paused:
            self.take(Engine.leave)
            self._hand_over(engine, cause, self._world.now + self.config.leave_ms)
            return
        if self.directory.has_damaged_record:
            engine.plan_rebuild(Cause.DAMAGED)
        if self.directory.is_requested:
            engine.plan_rebuild(Cause.REQUESTED)
        engine.report_other_data(self.volume and self._examine())
        self._world.after(1000 * CHECK_S, partial(self._plan_rebuild, engine))

    def _hand_over(self, engine: Engine, cause: Cause, until_ms: float) -> None:
        if self.engine is not engine:
            return
        if not self.paused and (engine.has_left() or self._world.now > until_ms):
            self.stop_for_rebuild(DataVerdict(DataState[cause.name], may_resume=True))
        else:
            self._world.after(
                self.config.tick_ms, partial(self._hand_over, engine, cause, until_ms)
            )

    # --- frames ---------------------------------------------------------------------------

    def begin_startup(self, startup: Founding | Joining) -> None:
        self.startup = startup
        self._ask(startup, self._world.now)

    def _continues(self, startup: Founding | Joining) -> bool:
        """Return whether a startup is in progress. Start over if the directory has changed."""
        if self.startup is startup and self._examine() != self.examined:
            self.startup = None
            self.start()
        return self.startup is startup

    def _ask(self, startup: Founding | Joining, since_ms: float) -> None:
        if self._continues(startup):
            startup.step(self._world.now - since_ms)
        if self.startup is not startup:
            return
        for name in startup.peers:
            peer = self._nodes.get(name)
            if peer is not None and peer is not self:
                then = partial(self._handle_response, startup, name)
                respond = partial(peer.respond, self.name, encode_join(startup.ask), then)
                self._network.send(self.name, name, partial(peer.take, respond))
        self._world.after(startup.interval_ms, partial(self._ask, startup, since_ms))

    def respond(self, to: str, frame: bytes, then: Callable[[bytes], None], engine: Engine) -> None:
        """Respond to a join request."""
        response = engine.handle_join_request(frame, self.directory.charter)
        self._network.send(self.name, to, partial(then, response))

    def _handle_response(self, startup: Founding | Joining, sender: str, frame: bytes) -> None:
        if self._continues(startup):
            answer = decode_join_response(frame)
            self.last_response = answer.text
            self._world.detail(f"{sender} to {self.name}: {answer.text or answer.charter}")
            startup.handle_response(sender, answer)

    def receive(self, frame: bytes, engine: Engine) -> None:
        """Also check that a frame is dropped if this node knows that its disk was replaced."""
        cluster, head = engine._cluster, decode_peer_frame(frame)
        record, peer = cluster.members.get(head.sender), cluster.peers.get(head.sender)
        before = peer and (peer.boot, peer.number_in)
        super().receive(frame, engine)
        if record and peer and head.disk in record.former and before != (peer.boot, peer.number_in):
            text = f"{self.name} accepted a frame from {head.disk!r}"
            raise Violation("a replaced disk takes no part", text)
