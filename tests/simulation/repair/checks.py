"""Invariants of repairs, in addition to those of every cluster.

- No Raft ID votes or stores entries on two disks.
- A node discards data only if a majority without it has the committed entries among that data.
- No node reports a fork, because the faults never destroy the data of a majority.
- An old copy of a disk stores nothing, and no other disk is taken for one (`node.py`).
- No node adopts the address of a clone, and separate staging dials no node (`clones.py`).
- Frames from a replaced disk are dropped (`node.py`).
- A node that the majority can do without accepts no entries that overflow its disk (`node.py`).
- Stand-ins are chosen for one node at a time, and never worsen a shard's spread over the zones.
- After healing, every member votes in its shards again, without a command. No stand-in or surplus
  replica remains.
"""

from collections import Counter
from collections.abc import Iterator

from broker.core.cluster.cluster import Cluster
from broker.core.metadata.machine import MetadataMachine
from broker.core.metadata.nodes import Members, NodeState
from broker.core.shard.shard import Shard
from raftlog.memory_store import MemoryStore
from raftlog.messages import Membership
from tests.simulation.checks import Checker
from tests.simulation.repair.clones import check_unaffected
from tests.simulation.repair.node import RepairNode
from tests.simulation.violation import Violation


class RepairChecker(Checker):
    nodes: dict[str, RepairNode]

    def __post_init__(self) -> None:
        super().__post_init__()
        self._stores: dict[int, MemoryStore] = {}  #: by Raft ID
        self._mounted: dict[str, MemoryStore] = {}
        self._old_copies: dict[MemoryStore, int] = {}  #: with their write counts
        self._memberships: dict[int, tuple[int, Membership]] = {}  #: with the applied index
        self._stand_ins: set[tuple[int, str, str]] = set()
        self._factors: tuple[int, ...] = ()
        self.seen: Counter[str] = Counter()

    @property
    def members(self) -> Members:
        """The committed node list."""
        return self.books[0].machine[MetadataMachine].members

    @property
    def factor(self) -> int:
        """The committed replication factor."""
        return (self.nodes["n1"].config.replication_factor, *self.members.factors)[-1]

    def voters(self, number: int) -> set[str]:
        """Return the nodes that vote in a shard with their present disks."""
        ids = self._memberships[number][1].voters
        return {name for name, node in self.nodes.items() if node.raft_id in ids}

    def voter_sets(self) -> Iterator[tuple[int, tuple[int, ...]]]:
        """Yield each shard with its committed voters, and also the outgoing ones of a change."""
        for number, (_, membership) in self._memberships.items():
            for voters in filter(None, (membership.voters, membership.outgoing)):
                yield number, voters

    def check_iteration(self, node: RepairNode, shards: list[Shard]) -> None:
        if self._mounted.get(node.name) is not node.disk:
            self._mounted[node.name] = node.disk
            self.durable = {key: each for key, each in self.durable.items() if key[0] != node.name}
        count = node.disk.write_count
        if node.directory.is_old_copy and self._old_copies.setdefault(node.disk, count) != count:
            raise Violation("an old copy takes no part", f"{node.disk.disk_id!r} was written to")
        while node.discarded:
            self._check_discarded(node.discarded.pop().store)
        for shard in shards:
            self._check_identity(node.disk, shard)
            if shard.applied > self._memberships.get(shard.number, (0,))[0]:
                self._memberships[shard.number] = shard.applied, shard.raft.membership
        super().check_iteration(node, shards)
        members = self.members
        rows = set(members.stand_ins)
        if added := rows - self._stand_ins:
            self._check_stand_ins(node.engine._cluster, added)
        self.seen["changes of the factor"] += members.factors != self._factors
        self._stand_ins, self._factors = rows, members.factors

    def step(self) -> None:
        super().step()
        for node in self.nodes.values():
            cluster = node.engine and node.engine._cluster
            if cluster:
                check_unaffected(node.name, node.engine)
            if cluster and (forks := cluster.forks_seen()):
                raise Violation("no false fork", f"{node.name} reports {forks}")

    def _check_stand_ins(self, cluster: Cluster, added: set[tuple[int, str, str]]) -> None:
        self.seen["choices of stand-ins"] += 1
        if len({absent for _, absent, _ in added}) > 1:
            raise Violation("one absent node at a time", f"{sorted(added)}")
        zones = {each.name: each.zone or each.name for each in self.members.present}
        for number, absent, spare in added:
            voters = {cluster.names[id] for id in cluster.placement.target(number).voters}
            others = [zones[name] for name in voters - {spare}]
            if others.count(zones[spare]) > others.count(zones[absent]):
                text = f"{spare} for {absent} in shard {number} on {sorted(voters)}"
                raise Violation("stand-ins keep the spread over zones", text)

    def _check_identity(self, store: MemoryStore, shard: Shard) -> None:
        if shard.raft.last_index or shard.storage.initial_state()[0].vote:
            first = self._stores.setdefault(shard.raft.id, store)
            if first.disk_id != store.disk_id:
                text = f"{first.disk_id!r} and {store.disk_id!r} in shard {shard.number}"
                raise Violation("one disk per Raft ID", text)

    def _check_discarded(self, store: MemoryStore) -> None:
        others = {id: each for id, each in self._stores.items() if each.disk_id != store.disk_id}
        for number, voters in self.voter_sets():
            index = self._last_committed(store, number)
            copies = sum(self._last_committed(others.get(id), number) >= index for id in voters)
            if 2 * copies <= len(voters):
                text = f"{copies} of {len(voters)} voters have entry {index} of shard {number}"
                raise Violation("a majority has discarded data", f"{store.disk_id!r}: {text}")

    def _last_committed(self, store: MemoryStore | None, number: int) -> int:
        """Return the index up to which a store has the committed history of a shard."""
        log, book = store and store.storages.get(number), self.books[number]
        if log is None:
            return 0
        index = min(log.last_index(), book.index)
        while index >= log.first_index() and log.term(index) != book.history[index].term:
            index -= 1
        return index

    def missing_redundancy(self) -> list[str]:
        """Describe what the cluster lacks to tolerate as many failures as its size allows."""
        members = [self.nodes[each.name] for each in self.members.in_state(NodeState.MEMBER)]
        missing = [
            f"{node.name} is not repaired ({node.last_response})"
            for node in members
            if node.engine is None
            or node.wiped
            or (len(members) >= 3 and node.directory.awaits_rebuild)
        ]
        for number, voters in self.voter_sets():
            copies = min(len(members), self.factor) if number else len(members)
            holders = {node.raft_id for node in members if number in node.disk.storages}
            if len(voters) != copies or holders != set(voters):
                missing.append(f"shard {number} has {len(voters)} voters, {len(holders)} replicas")
        return missing + [f"stand-in {row} remains" for row in self.members.stand_ins]
