"""The node list in shard 0: the cluster's members and the nodes that are joining or leaving."""

from collections.abc import Iterator
from enum import StrEnum

import msgspec

from broker.wire import commands as c
from broker.wire.placement import StandInRow

NODES_MAX = 64
"""Maximum number of nodes, excluding removed ones. Never change it: all replicas must agree."""
REPAIRS_MAX = 3
"""Maximum number of times per day that a node's data is replaced without an operator."""
FORMER_DISKS_MAX = 64
"""Number of earlier disk IDs kept per node. An older directory is not rebuilt automatically."""


class NodeState(StrEnum):
    """The state of a node in the cluster."""

    JOINING = "joining"  #: has a nonvoting replica of shard 0
    MEMBER = "member"  #: votes in shard 0 and holds its share of the other shards
    LEAVING = "leaving"  #: its replicas are moving to other nodes
    REMOVED = "removed"  #: no longer part of the cluster


class NodeRecord(msgspec.Struct, frozen=True, array_like=True):
    """An entry in the node list."""

    name: str
    host: str
    port: int  #: the peer port
    state: NodeState
    disk: bytes = b""  #: ID of the node's data directory; b"" until the node first connects
    founder: bool = False
    changed: int = 0  #: the list version at which the node entered its state
    drained: bool = False  #: the node leads no shards as long as others can
    zone: str = ""  #: failure domain; "" if the node fails independently
    incarnation: int = 0  #: part of the node's Raft ID; each has at most one disk ID, ever
    former: tuple[bytes, ...] = ()  #: disk IDs of earlier incarnations, oldest first
    repaired_ms: tuple[int, ...] = ()  #: the latest `NodeReplace.at_ms`, oldest first
    promotes: bool = False  #: the node was added with `NodeAdd.promote`

    def has_had(self, disk: bytes) -> bool:
        """Return whether a disk ID is that of this or an earlier incarnation."""
        return bool(disk) and (disk == self.disk or disk in self.former)


class MembersState(msgspec.Struct, frozen=True, array_like=True):
    """The checkpoint form of the node list."""

    version: int = 0
    settled: int = 0
    nodes: list[NodeRecord] = []
    leaders: tuple[tuple[int, str], ...] = ()  #: (shard, node) pairs chosen by operators
    even: bool = False  #: replicas are spread evenly; see `Members.even`
    factors: tuple[int, ...] = ()
    stand_ins: tuple[StandInRow, ...] = ()


class Members:
    """The node list. Commands that no longer apply to its current state are ignored."""

    def __init__(self) -> None:
        self.version = 0  #: 0 until the cluster has been created
        self.settled = 0
        self.revision = 0  #: incremented on every change; not replicated
        self._nodes: dict[str, NodeRecord] = {}
        self.leaders: dict[int, str] = {}
        """For each shard, the node that an operator chose as its preferred leader."""
        #: replicas are spread evenly across the nodes, as in a cluster with zones
        self.even = False
        #: each replication factor that an operator has set, once; the last is the current one
        self.factors: tuple[int, ...] = ()
        self.stand_ins: tuple[StandInRow, ...] = ()  #: applied in order; see `with_stand_ins`

    # --- views ----------------------------------------------------------------------------

    def __iter__(self) -> Iterator[NodeRecord]:
        """Yield all current and former nodes, oldest first."""
        return iter(self._nodes.values())

    def get(self, name: str) -> NodeRecord | None:
        return self._nodes.get(name)

    def in_state(self, *states: NodeState) -> list[NodeRecord]:
        """Return the nodes in any of the given states, oldest first."""
        return [node for node in self._nodes.values() if node.state in states]

    @property
    def present(self) -> list[NodeRecord]:
        """All nodes that have not been removed."""
        return [node for node in self._nodes.values() if node.state is not NodeState.REMOVED]

    def is_settled(self) -> bool:
        """Return whether the replicas of all shards match the current version of the node list."""
        return self.settled == self.version

    # --- commands -------------------------------------------------------------------------

    def initialize(self, command: c.ClusterFound) -> None:
        """Initialize the list with the founding nodes, unless it already exists."""
        if self.version:
            return
        for name, host, port in command.nodes:
            self._nodes[name] = NodeRecord(
                name, host, port, NodeState.MEMBER, founder=True, changed=1
            )
        self._bump_version()

    def add(self, command: c.NodeAdd) -> None:
        if (
            command.version == self.version
            and self.is_settled()
            and command.name not in self._nodes
            and len(self.present) < NODES_MAX
        ):
            self._nodes[command.name] = NodeRecord(
                command.name,
                command.host,
                command.port,
                NodeState.JOINING,
                changed=self.version + 1,
                promotes=command.promote,
            )
            self._bump_version()

    def add_again(self, command: c.NodeReturn) -> None:
        """Add a removed name as an incarnation that gets its disk from `replace`."""
        node = self._nodes.get(command.name)
        if (
            command.version == self.version
            and self.is_settled()
            and node is not None
            and node.state is NodeState.REMOVED
            and len(self.present) < NODES_MAX
        ):
            node = msgspec.structs.replace(
                _successor(node, b""),
                host=command.host,
                port=command.port,
                drained=False,
                zone="",
                promotes=command.promote,
            )
            self._set_state(node, NodeState.JOINING)

    def replace(self, command: c.NodeReplace) -> None:
        """Start a node's next incarnation, even during another change, which may await the node."""
        node = self._nodes.get(command.name)
        if (
            command.version == self.version
            and node is not None
            and node.state in (NodeState.JOINING, NodeState.MEMBER)
            and not node.has_had(command.disk)
        ):
            if command.at_ms:
                times = (*node.repaired_ms, command.at_ms)[-REPAIRS_MAX:]
                node = msgspec.structs.replace(node, repaired_ms=times)
            self._set_state(_successor(node, command.disk), node.state)

    def promote(self, command: c.NodePromote) -> None:
        node = self._nodes.get(command.name)
        if (
            command.version == self.version
            and self.is_settled()
            and node is not None
            and node.state is NodeState.JOINING
            and node.disk
        ):
            self.even = self.even or command.even
            self._set_state(node, NodeState.MEMBER)

    def remove(self, command: c.NodeRemove) -> None:
        node = self._nodes.get(command.name)
        if command.version != self.version or node is None:
            return
        others = [other for other in self.in_state(NodeState.MEMBER) if other is not node]
        if node.state in (NodeState.JOINING, NodeState.MEMBER) and others:
            self._set_state(node, NodeState.LEAVING)

    def record_contact(self, command: c.NodeSeen) -> None:
        """Record a node's disk ID when it first connects, and update its address afterward.

        The command is ignored if it has a different disk ID than the recorded one.
        """
        node = self._nodes.get(command.name)
        if node is None or node.state is NodeState.REMOVED or not command.disk:
            return
        if node.disk != command.disk and (node.disk or node.incarnation):
            return
        self._nodes[node.name] = msgspec.structs.replace(
            node, disk=command.disk, host=command.host or node.host, port=command.port or node.port
        )
        self.revision += 1

    def settle(self, command: c.ClusterSettle) -> None:
        """Complete a membership change after all replicas have moved, removing leaving nodes."""
        if command.version != self.version:
            return
        self.settled = self.version
        for node in self.in_state(NodeState.LEAVING):
            self._nodes[node.name] = msgspec.structs.replace(node, state=NodeState.REMOVED)
        self.revision += 1

    def drain(self, command: c.NodeDrain) -> None:
        """Drain or undrain a node. This moves no replicas and doesn't change the version."""
        node = self._nodes.get(command.name)
        if node is not None:
            self._nodes[node.name] = msgspec.structs.replace(node, drained=command.drained)
            self.revision += 1

    def choose_leaders(self, command: c.LeadersChoose) -> None:
        """Set or clear the preferred leader of the given shards."""
        for shard in command.shards:
            self.leaders.pop(shard, None)
            if command.name in self._nodes:
                self.leaders[shard] = command.name
        self.revision += 1

    def set_zones(self, command: c.ZonesSet) -> None:
        """Record the zones of the given nodes."""
        if command.version != self.version or not self.is_settled():
            return
        for name, zone in command.zones:
            node = self._nodes.get(name)
            if node is not None:
                self._nodes[name] = msgspec.structs.replace(node, zone=zone)
        self._bump_version()

    def spread_copies(self, command: c.CopiesSpread) -> None:
        """Switch to even replica placement."""
        if command.version == self.version and (self.is_settled() or self.version == 1):
            self.even = True
            self._bump_version()

    def set_replicas(self, command: c.ReplicasSet) -> None:
        """Set the replication factor, even during another change, which this may undo."""
        if command.version == self.version:
            earlier = (factor for factor in self.factors if factor != command.factor)
            self.factors = (*earlier, command.factor)
            self._bump_version()

    def set_stand_ins(self, command: c.StandInsSet) -> None:
        """Set the stand-ins, even during another change, which may await an absent node."""
        if command.version == self.version:
            self.stand_ins = command.stand_ins
            self._bump_version()

    # --- checkpoints ----------------------------------------------------------------------

    def state(self) -> MembersState:
        nodes, leaders = list(self._nodes.values()), tuple(sorted(self.leaders.items()))
        return MembersState(
            self.version, self.settled, nodes, leaders, self.even, self.factors, self.stand_ins
        )

    def load(self, state: MembersState) -> None:
        """Restore the node list from a checkpoint."""
        self.version, self.settled = state.version, state.settled
        self._nodes = {node.name: node for node in state.nodes}
        self.leaders, self.even = dict(state.leaders), state.even
        self.factors, self.stand_ins = state.factors, state.stand_ins
        self.revision += 1

    # --- helpers --------------------------------------------------------------------------

    def _set_state(self, node: NodeRecord, state: NodeState) -> None:
        self._nodes[node.name] = msgspec.structs.replace(
            node, state=state, changed=self.version + 1
        )
        self._bump_version()

    def _bump_version(self) -> None:
        self.version += 1
        self.revision += 1


def _successor(node: NodeRecord, disk: bytes) -> NodeRecord:
    former = (*node.former, node.disk)[-FORMER_DISKS_MAX:] if node.disk else node.former
    return msgspec.structs.replace(
        node, incarnation=node.incarnation + 1, disk=disk, former=former, founder=False
    )
