"""Where each shard's replicas belong according to the node list, and where they are."""

from collections.abc import Sequence
from typing import NamedTuple

from broker.config import Peer, raft_id
from broker.core.cluster.replica_moves import Target, majority
from broker.core.metadata.nodes import Members, NodeRecord, NodeState
from broker.wire.placement import (
    StandInRow,
    replicas_of,
    succession,
    with_stand_ins,
    zoned_placement,
)
from broker.wire.plans import TOPOLOGY
from broker.wire.pressure import ShardSize
from raftlog.messages import Membership


class ReplicaSet(NamedTuple):
    """The nodes that hold a shard's replicas, as reported by the shard's leader."""

    term: int
    version: int
    """Version of the node list that this placement matches, or 0 while replicas are moving."""
    voters: tuple[int, ...]
    learners: tuple[int, ...]
    joint: tuple[tuple[int, ...], ...] = ()  #: the new and the old `voters`, while they change

    @classmethod
    def from_membership(cls, membership: Membership, term: int = 0, version: int = 0) -> ReplicaSet:
        """Convert a Raft membership. During a change, both the new and the old voters count."""
        voters = tuple(sorted({*membership.voters, *membership.outgoing}))
        joint = (membership.voters, membership.outgoing) if membership.outgoing else ()
        return cls(term, version, voters, membership.learners, joint)

    def spare_votes(self, ids: set[int]) -> int:
        """Return by how many the voters among `ids` exceed a majority, or a negative number."""
        halves = self.joint or (self.voters,)
        return min(len(ids.intersection(half)) - majority(len(half)) for half in halves)


class Placement:
    """Derives each shard's nodes from the node list, and keeps the leaders' reports."""

    def __init__(
        self, members: Members, shards: int, first_nodes: Sequence[Peer], founding_factor: int
    ) -> None:
        """The last two are the nodes and the replication factor of the cluster's creation."""
        self._members, self._shards = members, shards
        self.first_nodes, self.founding_factor = tuple(first_nodes), founding_factor
        self._founding = tuple(
            NodeRecord(peer.id, peer.host, peer.peer_port, NodeState.MEMBER, founder=True)
            for peer in first_nodes
        )
        self.replica_sets: dict[int, ReplicaSet] = {}  #: keyed by shard number
        #: shard -> when its leader last reported `Groups.caught_up`, and those members
        self.caught_up: dict[int, tuple[int, list[int]]] = {}
        self.shard_sizes: dict[int, ShardSize] = {}  #: as estimated by each shard's leader
        self._targets: dict[int, Target] = {}
        self._pending_moves: dict[int, tuple[set[str], set[str]]] | None = None
        #: node list revision for which `_targets` and `_pending_moves` are valid
        self._targets_of = -1

    def listed_nodes(self) -> tuple[NodeRecord, ...]:
        """Return the current node list, or the founding nodes if shard 0 has no list yet."""
        return tuple(self._members.present) or self._founding

    def id_of(self, name: str) -> int:
        """Return the Raft ID of the incarnation that the node list has for a name."""
        node = self._members.get(name)
        return raft_id(name, node.incarnation if node is not None else 0)

    @property
    def replication_factor(self) -> int:
        """The current factor. It is never the setting, on which the nodes may disagree."""
        return self._members.factors[-1] if self._members.factors else self.founding_factor

    def member_names(self) -> list[str]:
        """Return the nodes that are neither joining nor leaving."""
        return [node.name for node in self.listed_nodes() if node.state is NodeState.MEMBER]

    def target(self, number: int) -> Target:
        """Return the nodes that should hold a shard's replicas."""
        self._invalidate_placements()
        target = self._targets.get(number)
        if target is None:
            target = self._targets[number] = self._new_target(number)
        return target

    def _new_target(self, number: int) -> Target:
        listed = self.listed_nodes()
        placed, rows = self.effective_replicas(number, self.member_names())
        voters = self._leader_first(number, placed)
        joining = [node.name for node in listed if node.state is NodeState.JOINING]
        learners = sorted(joining) if number == TOPOLOGY else [absent for _, absent, _ in rows]
        return Target(tuple(map(self.id_of, voters)), tuple(map(self.id_of, learners)))

    def effective_replicas(
        self, number: int, names: Sequence[str], *, is_even: bool = False, factor: int = 0
    ) -> tuple[list[str], list[StandInRow]]:
        """Return `replicas` with the stand-ins applied, and the rows that had an effect."""
        home = self.replicas(number, names, is_even=is_even, factor=factor)
        rows = (row for row in self._members.stand_ins if row[0] == number)
        return with_stand_ins(home, rows, names)

    def stand_ins(self) -> list[StandInRow]:
        """Return the stand-ins that are in effect, by shard."""
        names, numbers = self.member_names(), sorted({row[0] for row in self._members.stand_ins})
        return [row for number in numbers for row in self.effective_replicas(number, names)[1]]

    def shards_awaiting(self, name: str) -> list[int]:
        """Return the shards whose move cannot finish until a node has caught up."""
        id = self.id_of(name)
        return [
            number
            for number, kept in self.replica_sets.items()
            if id in self.target(number).voters and id not in kept.voters
        ]

    def _invalidate_placements(self) -> None:
        """Invalidate the cached placements if the node list has changed."""
        if self._targets_of != self._members.revision:
            self._targets_of = self._members.revision
            self._targets.clear()
            self._pending_moves = None

    def pending_moves(self) -> dict[int, tuple[set[str], set[str]]]:
        """Return the shards whose replicas would move if an operator rebalanced the cluster.

        Each shard maps to its current and its future set of nodes.
        """
        self._invalidate_placements()
        if self._pending_moves is None:
            names = self.member_names()
            is_done = self._members.even or len(names) <= self.replication_factor
            self._pending_moves = {}
            for number in range(0 if is_done else self._shards):
                now = set(self.replicas(number, names))
                then = set(self.replicas(number, names, is_even=True))
                if now != then:
                    self._pending_moves[number] = now, then
        return self._pending_moves

    def replicas(
        self, number: int, names: Sequence[str], *, is_even: bool = False, factor: int = 0
    ) -> tuple[str, ...]:
        """Return which of the given nodes should hold a shard, with the preferred leader first.

        With `is_even`, use the placement that applies after `CopiesSpread`. `factor` defaults to
        the current replication factor.
        """
        factor, listed = factor or self.replication_factor, map(self._members.get, names)
        zones = {node.name: node.zone for node in listed if node is not None}
        is_even = is_even or self._members.even or any(zones.values())
        if not is_even or len(names) <= factor:
            return replicas_of(number, names, factor)
        nodes = tuple(sorted((name, zones.get(name, "")) for name in names))
        return zoned_placement(nodes, factor, self._shards)[number]

    def _leader_first(self, number: int, voters: Sequence[str]) -> list[str]:
        """Sort the voters so that the preferred leader is first and drained nodes are last."""
        able = [name for name in voters if not self.is_drained(name)]
        wanted = (self._members.leaders.get(number, ""), voters[0], *succession(number, able))
        first = next((name for name in wanted if name in able), "")
        return sorted(voters, key=lambda name: (name != first, name not in able))

    def is_drained(self, name: str) -> bool:
        """Return whether an operator has drained a node, so that it should lead no shards."""
        node = self._members.get(name)
        return node is not None and node.drained
