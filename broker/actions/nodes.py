"""Actions that change cluster membership and shard leadership.

These actions need no client session. A command such as `raftmq cluster drain n1` posts its request
to any node. That node passes the request to the leader of the metadata shard, and responds once the
change has taken effect.
"""

from collections.abc import Callable
from typing import Annotated, Final, NamedTuple

import msgspec
from msgspec import Meta

from broker.actions.action import ActionDefinition
from broker.actions.fields import ONLY_COMMAND, InCommand
from broker.actions.nodes_as_text import moves_text, removal_text, replicas_text, spread_text
from broker.errors import ConfigError, NotFound, PreconditionFailed
from broker.tables import ranges_text
from broker.wire.access import Role
from broker.wire.status import ClusterStatus, MemberStatus, ShardMove, decode_cluster, decode_status

MEMBERS_SAFE: Final = 3
"""Minimum number of members that a cluster needs to survive the failure of one node."""

type HttpGet = Callable[[str], bytes]
"""A function that sends a GET request for a path and returns the response body."""
NodeName = Annotated[str, InCommand(name="name")]
ReplicaCount = Annotated[int, Meta(ge=1, le=64)]


class NodeChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A request to change cluster membership."""

    node: str
    address: str = ""  #: host:port for peer connections; used only by `add`
    promote: bool = False  #: promote the node when it has caught up; used only by `add`
    dry_run: bool = False  #: only validate the change


class ReplicaChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A request to change the replication factor."""

    replicas: ReplicaCount  #: number of replicas of each shard
    dry_run: bool = False  #: only validate the change


class LeaderChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A request to change shard leadership."""

    node: str = ""  #: required, except for `rebalance` and `finalize`
    shards: tuple[Annotated[int, Meta(ge=0)], ...] = ()
    """Used only by `transfer`. Empty means every shard of which the node has a replica."""
    dry_run: bool = False  #: only validate the change


class NodePlan(NamedTuple):
    """A preview of a membership or leadership change."""

    text: str
    question: str = "Continue?"  #: the confirmation prompt; if empty, the command does not ask
    confirms_without_terminal: bool = True  #: if false, --yes is not required without a terminal
    table: str = ""  #: printed above `text`


class NodeAction(ActionDefinition, kw_only=True):
    """An operation that a node performs in response to an HTTP request.

    Subclasses must set `command` and `path`, and implement `request`.
    """

    method = "POST"
    role = Role.ADMIN

    def plan(self, ask: HttpGet) -> NodePlan | None:
        """Preview the change, or return None if the command supports neither --dry-run nor
        --yes.
        """
        return None

    def request(self) -> NodeChange | LeaderChange | ReplicaChange:
        """Return the request body to post."""
        raise NotImplementedError

    @classmethod
    def can_be_planned(cls) -> bool:
        return cls.plan is not NodeAction.plan

    @classmethod
    def verb(cls) -> str:
        return cls.command.split()[1]

    @classmethod
    def operation_id(cls) -> str:
        return cls.operation_name or f"{cls.verb()}Node"

    @classmethod
    def audit_name(cls) -> str:
        return cls.record or f"{cls.verb()} node"


class AddNode(NodeAction):
    """Allow a new node to join the cluster. It does not vote until it is promoted.

    NAME must not be in use in this cluster. HOST:PEERPORT is the address at which the other nodes
    can reach the new one.
    """

    command = "cluster add"
    path = "/cluster/add"

    node: NodeName
    address: Annotated[str, InCommand(metavar="HOST:PEERPORT")]
    promote: Annotated[
        bool, Meta(description="Promote the node automatically when it has caught up.")
    ] = False

    def request(self) -> NodeChange:
        return NodeChange(self.node, self.address, self.promote)


class PromoteNode(NodeAction):
    """Promote a joined node to a full member that votes and stores its share of replicas."""

    command = "cluster promote"
    path = "/cluster/promote"

    node: NodeName

    def request(self) -> NodeChange:
        return NodeChange(self.node)


class RemoveNode(NodeAction):
    """Remove a node. The other nodes take over its data, and then it shuts down.

    In a terminal, the command asks for confirmation. Otherwise it requires --yes if fewer than
    three members would remain. The node can return only if it is added again.
    """

    command = "cluster remove"
    path = "/cluster/remove"

    node: NodeName

    def plan(self, ask: HttpGet) -> NodePlan:
        seen = _cluster(ask)
        states = {node.node: node.state for node in seen.nodes}
        if self.node not in states:
            raise _unknown(self.node, seen)
        if states[self.node] not in ("member", "joining"):
            return NodePlan(f"{self.node} is neither a member nor joining", question="")
        left = sum(state == "member" for node, state in states.items() if node != self.node)
        if not left:
            raise PreconditionFailed(f"cannot remove {self.node} because it is the only member")
        is_safe = states[self.node] == "joining" or left >= MEMBERS_SAFE
        question = f"Remove {self.node} from the cluster?"
        text = removal_text(self.node, left, seen.cluster, seen.replication_factor)
        return NodePlan(text, question, not is_safe)

    def request(self) -> NodeChange:
        return NodeChange(self.node)


class SetReplicas(NodeAction):
    """Change the number of replicas of each shard. Three tolerate one failure, and five two.

    The cluster needs at least that many members. It copies or deletes replicas in the background,
    and continues even if nodes restart.
    """

    command = "cluster replicas"
    path = "/cluster/replicas"
    operation_name = "setReplicas"
    record = "set replicas"

    replicas: ReplicaCount

    def plan(self, ask: HttpGet) -> NodePlan:
        seen = _cluster(ask)
        if self.replicas == seen.replication_factor:
            return NodePlan(f"the replication factor is already {self.replicas}", question="")
        members = [node for node in seen.nodes if node.state == "member"]
        if self.replicas > len(members):
            raise PreconditionFailed(
                f"{self.replicas} replicas need {self.replicas} members, but the cluster has "
                f"{len(members)}: add nodes first"
            )
        down = [node.node for node in members if not node.connected]
        tolerated = decode_status(ask("/status")).failures_tolerated
        return NodePlan(replicas_text(self.replicas, down, tolerated))

    def request(self) -> ReplicaChange:
        return ReplicaChange(self.replicas)


class DrainNode(NodeAction):
    """Move all shard leadership and clients off a node until it is undrained.

    The node remains a member and keeps its replicas, and it stays drained after a restart. A client
    moves only once its exclusive queues are empty, because their messages exist only on this node.
    """

    command = "cluster drain"
    path = "/cluster/drain"

    node: NodeName

    def plan(self, ask: HttpGet) -> NodePlan:
        leads = ranges_text(_member(ask, self.node).leads)
        return NodePlan(
            f"other nodes will take over shards {leads} and the clients of {self.node}; "
            f"{self.node} will keep its replicas"
        )

    def request(self) -> LeaderChange:
        return LeaderChange(self.node)


class UndrainNode(NodeAction):
    """Allow a drained node to lead its share of shards again."""

    command = "cluster undrain"
    path = "/cluster/undrain"

    node: NodeName

    def plan(self, ask: HttpGet) -> NodePlan:
        gets = (
            "will resume leading"
            if _member(ask, self.node).drained
            else "is not drained, so it already leads"
        )
        return NodePlan(f"{self.node} {gets} its share of shards")

    def request(self) -> LeaderChange:
        return LeaderChange(self.node)


class TransferLeaders(NodeAction, kw_only=True):
    """Transfer the leadership of shards to a node that has replicas of them.

    The node leads these shards whenever it is healthy, until the next `rebalance` or `transfer`.
    """

    command = "cluster transfer"
    path = "/cluster/transfer"
    operation_name = "transferLeaders"
    record = "transfer shards"

    shards: tuple[Annotated[int, Meta(ge=0)], ...] = ()
    node: Annotated[str, InCommand(name="name", metavar="NODE")]
    all: Annotated[
        bool,
        Meta(description="Transfer every shard that has a replica on the node."),
        ONLY_COMMAND,
    ] = False

    def plan(self, ask: HttpGet) -> NodePlan:
        if self.all == bool(self.shards):
            raise ConfigError("specify either shard numbers or --all")
        node = _member(ask, self.node)
        coming = sorted(set(self.shards or node.votes).difference(node.leads))
        what = (
            f"will take over shards {ranges_text(coming)}"
            if coming
            else "already leads these shards"
        )
        return NodePlan(f"{self.node} {what}; no replicas will move")

    def request(self) -> LeaderChange:
        return LeaderChange(self.node, tuple(sorted(set(self.shards))))


class Rebalance(NodeAction):
    """Distribute shard replicas and leaders evenly across the nodes.

    The command first shows how many shards and bytes will move. The cluster then moves them in the
    background, and continues even if nodes restart. An old replica is deleted only after the new
    one is complete.
    """

    command = "cluster rebalance"
    path = "/cluster/rebalance"
    operation_name = "rebalance"
    record = "rebalance shards"

    def plan(self, ask: HttpGet) -> NodePlan:
        seen = _cluster(ask)
        text, table = "no replicas will move", ""
        if seen.uneven:
            moves = msgspec.json.decode(ask(self.path), type=list[ShardMove])
            text, table = moves_text(moves), spread_text(seen, moves)
        if seen.chosen:
            back = ranges_text(sorted(seen.chosen))
            text = f"shards {back} will return to their default leaders; {text}"
        return NodePlan(text, table=table)

    def request(self) -> LeaderChange:
        return LeaderChange()


class FinalizeUpgrade(NodeAction):
    """Enable the features of the version that all nodes are running. This cannot be undone.

    This is needed only with --hold-upgrades, which keeps a rollback to the previous version
    possible until the upgrade is finalized.
    """

    command = "cluster finalize"
    path = "/cluster/finalize"
    operation_name = "finalizeUpgrade"
    record = "finalize upgrade"

    def plan(self, ask: HttpGet) -> NodePlan:
        return NodePlan("afterward, the nodes cannot be rolled back to an earlier version")

    def request(self) -> LeaderChange:
        return LeaderChange()


def _cluster(ask: HttpGet) -> ClusterStatus:
    return decode_cluster(ask("/cluster/members"))


def _member(ask: HttpGet, name: str) -> MemberStatus:
    seen = _cluster(ask)
    nodes = {node.node: node for node in seen.nodes}
    if name not in nodes or nodes[name].state == "removed":
        raise _unknown(name, seen)
    return nodes[name]


def _unknown(name: str, seen: ClusterStatus) -> NotFound:
    names = ", ".join(node.node for node in seen.nodes if node.state != "removed")
    return NotFound(f"there is no node {name}; the cluster has {names}")


ACTIONS: Final[tuple[type[NodeAction], ...]] = (
    AddNode,
    PromoteNode,
    RemoveNode,
    SetReplicas,
    DrainNode,
    UndrainNode,
    TransferLeaders,
    Rebalance,
    FinalizeUpgrade,
)
