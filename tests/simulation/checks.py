"""Invariants of a simulated cluster.

after each loop iteration   one leader per term; terms and commit indexes never decrease;
                            one committed history; queue invariants (shard_model.py)
on each confirm             the confirmed message is in the history
periodically                each state machine has the same hash as the reference machine;
                            checkpoints and bodies (checkpoints.py)
at the end                  all confirmed messages were delivered; none is left or in flight
"""

from dataclasses import dataclass, field

from broker.core.shard.machine import ShardMachine
from broker.core.shard.opening import new_machine
from broker.core.shard.shard import Shard
from broker.server.services import MACHINES
from raftlog.errors import Compacted
from raftlog.messages import HardState
from raftlog.ready import Role
from tests.simulation.checkpoints import CheckpointChecker
from tests.simulation.client import History
from tests.simulation.node import SimNode
from tests.simulation.shard_model import ShardModel
from tests.simulation.violation import Violation

HASH_EVERY = 32
"""Number of entries between comparisons of a replica's full state."""


@dataclass(slots=True)
class _Seen:
    """State of a replica at its last check."""

    life: object
    applied: int
    commit: int
    term: int = 0
    leads: bool = False
    hashed: int = -HASH_EVERY


@dataclass
class Checker:
    """Checks each node after it acts, and records the facts that must never change."""

    nodes: dict[str, SimNode]
    history: History
    books: dict[int, ShardModel] = field(default_factory=dict)
    leaders: dict[tuple[int, int], str] = field(default_factory=dict)
    durable: dict[tuple[str, int], HardState] = field(default_factory=dict)
    hashes: int = 0  #: number of state comparisons
    _seen: dict[tuple[str, int], _Seen] = field(default_factory=dict)
    _lives: set[tuple[str, int, bytes]] = field(default_factory=set)  #: (node, group, disk ID)
    _groups: dict[tuple[str, int], object] = field(default_factory=dict)  #: current storage objects

    def __post_init__(self) -> None:
        self.checkpoints = CheckpointChecker(self.nodes)
        self.history.books = self.books

    def check_iteration(self, node: SimNode, shards: list[Shard]) -> None:
        """Check the shards that a node changed at startup or in a loop iteration."""
        name, storages = node.name, node.disk.storages
        for shard in shards:
            number = shard.number
            key = (name, number)
            hard = storages[number].initial_state()[0]
            if self._groups.get(key) is not storages[number]:
                self._groups[key] = storages[number]
                self._check_recreated((name, number, node.disk.disk_id), key, hard)
            if self.durable.get(key) is not hard:
                self._check_hard_state(key, hard)
            seen = self._seen.get(key)
            if seen is None or seen.life is not shard or shard.applied < seen.applied:
                seen = self._seen[key] = self._started(number, shard)
            raft = shard.raft
            if shard.applied > seen.applied:
                self._applied(node, shard, seen)
            leads = raft.role is Role.LEADER
            if leads and (not seen.leads or raft.term != seen.term):
                self._check_leader(number, raft.term, name)
            if raft.commit < seen.commit or raft.term < seen.term:
                text = f"shard {number} on {name}: commit {raft.commit}, term {raft.term}"
                raise Violation(
                    "Raft state never regresses", f"{text} after {seen.commit}, {seen.term}"
                )
            seen.commit, seen.term, seen.leads = raft.commit, raft.term, leads

    def step(self) -> None:
        """Run the periodic checks."""
        for node in self.nodes.values():
            if node.engine is not None:
                self.checkpoints.step(node)
        for book in self.books.values():
            if stored := self.history.rejected & book.payloads.keys():
                raise Violation("rejected messages are not stored", f"{min(stored)!r} was both")
        if self.history.faults:
            raise Violation(*self.history.faults[0])

    # --- replica checks -------------------------------------------------------------------

    def _check_hard_state(self, key: tuple[str, int], hard: HardState) -> None:
        old = self.durable.get(key)
        self.durable[key] = hard
        if old is None:
            return
        revoted = hard.term == old.term and old.vote not in (0, hard.vote)
        if hard.term < old.term or hard.commit < old.commit or revoted:
            raise Violation("Raft state never regresses", f"{old} became {hard} on {key}")

    def _check_recreated(
        self, life: tuple[str, int, bytes], key: tuple[str, int], hard: HardState
    ) -> None:
        """Reset tracking for a group recreated after a drop or on a new disk, and check its
        term.
        """
        old = self.durable.pop(key, None)
        if old is not None and life in self._lives and hard.term <= old.term:
            text = f"{key} was dropped in term {old.term}, and is back in {hard.term}"
            raise Violation("recreated replica has a later term", text)
        self._lives.add(life)

    def _started(self, number: int, shard: Shard) -> _Seen:
        """Start tracking a restored replica, whose state is compared at the next opportunity."""
        if number not in self.books:
            node = next(iter(self.nodes.values()))
            self.books[number] = self._new_model(number, new_machine(node.config, MACHINES, number))
        return _Seen(shard, min(shard.applied, self.books[number].index), 0)

    def _new_model(self, number: int, its: ShardMachine) -> ShardModel:
        return ShardModel(number, its)

    def _applied(self, node: SimNode, shard: Shard, seen: _Seen) -> None:
        number, book, storage = shard.number, self.books[shard.number], shard.storage
        for index in range(seen.applied + 1, shard.applied + 1):
            try:
                entry = storage.entry(index)
            except Compacted:
                if index > book.index:
                    raise
                continue  # covered by a snapshot, and already seen on another node
            self.checkpoints.committed(number, entry)
            book.record_entry(entry, node.name)
        seen.applied = shard.applied
        if shard.applied == book.index and shard.applied - seen.hashed >= HASH_EVERY:
            seen.hashed = shard.applied
            self._check_state(node.name, shard)

    def _check_state(self, node: str, shard: Shard) -> None:
        self.hashes += 1
        if shard.machine.state_hash() != self.books[shard.number].state_hash():
            text = f"the machine of shard {shard.number} at {shard.applied} differs on {node}"
            raise Violation("equal machines at equal indexes", text)

    def _check_leader(self, number: int, term: int, node: str) -> None:
        known = self.leaders.setdefault((number, term), node)
        if known != node:
            text = f"shard {number} has two leaders in term {term}: {known} and {node}"
            raise Violation("one leader per term", text)

    # --- final checks ---------------------------------------------------------------------

    def finish(self, queues: list[str]) -> None:
        """Run the final checks after all queues have been drained."""
        history = self.history
        lost = [p for p in history.confirmed if p not in history.delivered]
        if lost:
            text = f"{len(lost)} confirmed messages were lost, {lost[0]!r} among them"
            raise Violation("conservation", text)
        for payload, deliveries in history.delivered.items():
            ids = {id for id, _ in deliveries}
            if len(ids) > 1:
                text = f"{payload!r} was enqueued {len(ids)} times"
                raise Violation("a retry enqueues once", text)
            counts = [count for _, count in deliveries]
            if len(set(counts)) != len(counts):
                text = f"{payload!r} was delivered twice with one count: {counts}"
                raise Violation("one session per checkout", text)
        for book in self.books.values():
            book.check_contents()
        self._check_all_states()
        for node in self.nodes.values():
            for status in node.engine.status().queues if node.engine else ():
                if status.name in queues and status.ready:
                    text = f"{status.ready} messages are left in {status.name}"
                    raise Violation("all queues are drained", text)

    def _check_all_states(self) -> None:
        """Check that the final state of every up-to-date replica matches the reference machine."""
        self.checkpoints.finish()
        for node in self.nodes.values():
            if node.engine is None:
                assert node.gone, node.name
                continue
            for shard in node.engine.shards.values():
                if shard.applied == self.books[shard.number].index:
                    self._check_state(node.name, shard)
