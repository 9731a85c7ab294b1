"""Invariants of checkpoints, retained log entries and stored message bodies.

- A checkpoint equals the state and membership obtained by replaying the log up to its index.
- Every live message has its body on each replica that is fully up to date.
- Once the queues are drained and swept, no entries or bodies remain.
"""

from dataclasses import dataclass, field

from broker.config import raft_id
from broker.core.shard.machine import ShardMachine
from broker.core.shard.opening import new_machine, replicas
from broker.server.services import MACHINES
from broker.services.cache.machine import CacheMachine
from broker.services.queues.machine import QueueMachine
from broker.services.results.machine import ResultMachine
from broker.wire.commands import Batch, decode, index_of, offset_of
from raftlog.errors import Compacted
from raftlog.membership import decode_change, next_membership
from raftlog.messages import Entry, EntryKind, Membership
from raftlog.storage import GroupStorage
from raftlog.write import Mark
from tests.simulation.node import SimNode
from tests.simulation.violation import Violation

COUNTER, ENDED = 2, 4
"""Flags of result records that have no body."""
CACHED_MAX = 1000
"""Limit for listing a shard's cache keys; larger than any simulated workload needs."""
EVERY = 16
"""Number of applied entries between checks of all bodies. They are also checked at the end."""


@dataclass
class _Replay:
    """Reference state machine built only by applying entries, never from a snapshot."""

    machine: ShardMachine
    membership: Membership
    index: int = 0

    def apply(self, entry: Entry) -> None:
        self.index = entry.index
        if entry.kind == EntryKind.CHANGE:
            self.membership = next_membership(self.membership, decode_change(entry.data))
        elif entry.data:
            batch = Batch(entry.data)
            commands = [decode(batch.command(offset)) for offset in range(batch.count)]
            self.machine.apply(entry.index, batch.now_ms, commands)


@dataclass
class CheckpointChecker:
    """Checks the checkpoints and bodies on the nodes' disks against the committed log."""

    nodes: dict[str, SimNode]
    entries: dict[tuple[int, int], Entry] = field(default_factory=dict)
    folds: dict[int, _Replay] = field(default_factory=dict)
    proved: dict[tuple[int, int], tuple[bytes, Membership]] = field(default_factory=dict)
    marks: dict[tuple[str, int], int] = field(default_factory=dict)
    looked: dict[tuple[str, int], int] = field(default_factory=dict)
    top: dict[int, int] = field(default_factory=dict)  #: shard -> highest applied index
    checkpoints: int = 0  #: number of checkpoints verified

    def committed(self, number: int, entry: Entry) -> None:
        """Record an entry that a node has applied."""
        self.entries.setdefault((number, entry.index), entry)
        self.top[number] = max(self.top.get(number, 0), entry.index)

    def step(self, node: SimNode) -> None:
        """Check a running node's new checkpoints and, periodically, its bodies."""
        assert node.engine is not None
        for number, shard in node.engine.shards.items():
            self.top[number] = max(self.top.get(number, 0), shard.applied)
            mark, key = shard.storage.checkpoint, (node.name, number)
            if mark is not None and self.marks.get(key) != mark.index:
                self.marks[key] = mark.index
                self._check_checkpoint(node, number, shard.storage, mark)
            if shard.applied - self.looked.get(key, 0) >= EVERY:
                self._check_bodies(node, number)

    def finish(self) -> None:
        """Check the bodies on every node once the cluster is idle."""
        for node in self.nodes.values():
            if node.engine is None:
                assert node.gone, node.name
                continue
            for number in node.engine.shards:
                self.looked.pop((node.name, number), None)
                self._check_bodies(node, number)

    def leftovers(self) -> list[str]:
        """Describe the entries and bodies still on disk for shards that have no live messages."""
        left = []
        for node in self.nodes.values():
            if node.engine is None:
                assert node.gone, node.name
                continue
            for number, shard in node.engine.shards.items():
                if _live_ids(shard.machine):
                    continue
                entries = shard.storage.kept_entries(0, 1000)
                bodies = shard.storage.body_ids(0, 1000)
                if entries or bodies:
                    text = f"keeps {len(entries)} entries and {len(bodies)} unused bodies"
                    left.append(f"{node.name}: shard {number} {text}")
        return left

    # --- checkpoints ----------------------------------------------------------------------

    def _check_checkpoint(
        self, node: SimNode, number: int, storage: GroupStorage, mark: Mark
    ) -> None:
        """Compare a node's new checkpoint with the result of replaying the log."""
        self.checkpoints += 1
        state = b"".join(map(storage.chunk, range(mark.chunks)))
        at = f"shard {number} on {node.name} at {mark.index}"
        proved = self.proved.get((number, mark.index))
        if proved is None:
            proved = self.proved[number, mark.index] = self._replay_to(node, number, mark.index)
        if state != proved[0]:
            raise Violation("checkpoint matches the log", f"the checkpoint of {at} is not")
        if mark.membership != proved[1]:
            text = f"the checkpoint of {at} has {mark.membership}, the log {proved[1]}"
            raise Violation("checkpoint matches the log", text)

    def _replay_to(self, node: SimNode, number: int, index: int) -> tuple[bytes, Membership]:
        fold = self.folds.get(number)
        if fold is None or fold.index > index:
            # Rarely, a checkpoint is older than the reference; replay from the start of the log.
            founder = next(iter(self.nodes.values())).config
            ids = sorted(map(raft_id, replicas(founder)[number]))
            membership = Membership(voters=tuple(ids))
            fold = _Replay(new_machine(node.config, MACHINES, number), membership)
        for at in range(fold.index + 1, index + 1):
            fold.apply(self.entries[number, at])
        kept = self.folds.get(number)
        if kept is None or kept.index < index:
            self.folds[number] = fold
        return fold.machine.snapshot(), fold.membership

    # --- bodies ---------------------------------------------------------------------------

    def _check_bodies(self, node: SimNode, number: int) -> None:
        assert node.engine is not None
        shard, key = node.engine.shards[number], (node.name, number)
        if shard.applied < self.top[number] or self.looked.get(key) == shard.applied:
            return
        self.looked[key] = shard.applied
        for id in _live_ids(shard.machine):
            wanted = Batch(self.entries[number, index_of(id)].data).command(offset_of(id))
            if _body(shard.storage, id) != wanted:
                text = f"message {id} of shard {number} is alive on {node.name} without its body"
                raise Violation("every live message has its body", text)


def _live_ids(machine: ShardMachine) -> set[int]:
    """Return the IDs of live messages, results and cached values, independently of the sweeper."""
    messages = {
        id
        for queue in machine[QueueMachine].view.queues()
        for id in machine[QueueMachine].view.messages(queue)
    }
    for each in machine[
        QueueMachine
    ].view.pending_finalizations.values():  # these can outlive a deleted queue by days
        messages.update(each.unsorted, each.waiting, each.following, each.out, each.marked)
    results = machine[ResultMachine]
    records = [
        record for key, _ in results._all_records() if (record := results._get(key)) is not None
    ]
    values = [record.place for record in records if not record.flags & (COUNTER | ENDED)]
    parts = [id for chord in results._chords.values() for id in chord.ids()]
    cache = machine[CacheMachine]
    found = [cache.stored_value(key) for key in cache.keys(b"", None, CACHED_MAX)]
    cached = [stored.id for stored in found if stored is not None and stored.id]
    return messages.union(parts, values, cached, results.blocks.by_id)


def _body(storage: GroupStorage, id: int) -> bytes | memoryview | None:
    try:
        return Batch(storage.entry(index_of(id)).data).command(offset_of(id))
    except Compacted:
        return storage.body(id)
