"""Adds nodes to a cluster and removes them, and changes which nodes lead shards.

    raftmq cluster drain n1 --POST /cluster/drain--> any node --> the leader of shard 0

No client is needed: the command posts what the action says to a node, which answers when the change
is in force.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Final, NamedTuple, TypeAlias

import msgspec
from msgspec import Meta

from broker.actions.action import Definition
from broker.actions.fields import ONLY_COMMAND, InCommand
from broker.actions.nodes_as_text import moves_text, removal_text, spread_text
from broker.errors import ConfigError, NotFound, PreconditionFailed
from broker.tables import ranges_text
from broker.wire.access import Role
from broker.wire.status import ClusterStatus, MemberStatus, ShardMove, decode_cluster

MEMBERS_SAFE: Final = 3
"""With fewer members, the cluster stops if one fails."""

Ask: TypeAlias = Callable[[str], bytes]
"""Gets a path, and returns what a node answers."""
NodeName = Annotated[str, InCommand(name="name")]


class NodeChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A change of the list of nodes."""

    node: str
    address: str = ""  #: host:port for peers; only for `add`


class LeaderChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A change of the nodes that lead shards."""

    node: str = ""  #: required, except for `rebalance` and `finalize`
    shards: tuple[Annotated[int, Meta(ge=0)], ...] = ()
    """Only for `transfer`; []: all shards of which the node has a copy."""


class NodePlan(NamedTuple):
    """What a change of nodes would do."""

    text: str
    question: str = "Go on?"  #: "": the command does not ask
    asks_scripts: bool = True  #: false: it goes on without --yes where nobody can answer
    table: str = ""  #: for people, above the text


class NodeAction(Definition, kw_only=True):
    """Something that a node does when it is asked over HTTP.

    Every subclass sets `command` and `path`, and defines `request`.
    """

    method = "POST"
    role = Role.ADMIN

    def plan(self, ask: Ask) -> NodePlan | None:
        """Return what would be done. None: the command has neither --dry-run nor --yes."""
        return None

    def request(self) -> NodeChange | LeaderChange:
        """Return what is posted."""
        raise NotImplementedError

    @classmethod
    def can_be_planned(cls) -> bool:
        return cls.plan is not NodeAction.plan

    @classmethod
    def verb(cls) -> str:
        return cls.command.split()[1]

    @classmethod
    def name_for_clients(cls) -> str:
        return cls.operation_name or f"{cls.verb()}Node"

    @classmethod
    def name_in_records(cls) -> str:
        return cls.record or f"{cls.verb()} node"


class AddNode(NodeAction):
    """Let a new node join the cluster. It does not vote before `promote`.

    NAME must be new in this cluster. The other nodes reach the new one at HOST:PEERPORT.
    """

    command = "cluster add"
    path = "/cluster/add"

    node: NodeName
    address: Annotated[str, InCommand(metavar="HOST:PEERPORT")]

    def request(self) -> NodeChange:
        return NodeChange(self.node, self.address)


class PromoteNode(NodeAction):
    """Make a node that has joined a full member, which votes and stores its share."""

    command = "cluster promote"
    path = "/cluster/promote"

    node: NodeName

    def request(self) -> NodeChange:
        return NodeChange(self.node)


class RemoveNode(NodeAction):
    """Remove a node for ever. The others take over its data, and it stops by itself.

    On a terminal the command asks first. Otherwise it needs --yes if fewer than three members
    would remain.
    """

    command = "cluster remove"
    path = "/cluster/remove"

    node: NodeName

    def plan(self, ask: Ask) -> NodePlan:
        seen = _cluster(ask)
        states = {node.node: node.state for node in seen.nodes}
        if states.get(self.node) not in ("member", "joining"):
            return NodePlan(f"{self.node} is neither a member nor joining", question="")
        left = sum(state == "member" for node, state in states.items() if node != self.node)
        if not left:
            raise PreconditionFailed(f"cannot remove {self.node}, because it is the only member")
        is_safe = states[self.node] == "joining" or left >= MEMBERS_SAFE
        question = f"Remove {self.node} for ever?"
        return NodePlan(removal_text(self.node, left, seen.cluster), question, not is_safe)

    def request(self) -> NodeChange:
        return NodeChange(self.node)


class DrainNode(NodeAction):
    """Let a node lead no shards, until `undrain`. Its clients move to other nodes.

    It stays a member and keeps its copies, also when it restarts. A client moves when its
    exclusive queues are empty, because their messages are only on this node.
    """

    command = "cluster drain"
    path = "/cluster/drain"

    node: NodeName

    def plan(self, ask: Ask) -> NodePlan:
        leads = ranges_text(_member(ask, self.node).leads)
        return NodePlan(
            f"{self.node} leads shards {leads}, which other nodes take over; its clients move to "
            "other nodes, and its copies stay"
        )

    def request(self) -> LeaderChange:
        return LeaderChange(self.node)


class UndrainNode(NodeAction):
    """Let a drained node lead its share of the shards again."""

    command = "cluster undrain"
    path = "/cluster/undrain"

    node: NodeName

    def plan(self, ask: Ask) -> NodePlan:
        gets = "gets back" if _member(ask, self.node).drained else "is not drained, and has"
        return NodePlan(f"{self.node} {gets} its share to lead")

    def request(self) -> LeaderChange:
        return LeaderChange(self.node)


class TransferLeaders(NodeAction, kw_only=True):
    """Let another node lead shards of which it has a copy.

    It leads them whenever it is well, until `rebalance` or another `transfer`.
    """

    command = "cluster transfer"
    path = "/cluster/transfer"
    operation_name = "transferLeaders"
    record = "transfer shards"

    shards: tuple[Annotated[int, Meta(ge=0)], ...] = ()
    node: Annotated[str, InCommand(name="name", metavar="NODE")]
    all: Annotated[
        bool,
        Meta(description="All shards of which the node has a copy."),
        ONLY_COMMAND,
    ] = False

    def plan(self, ask: Ask) -> NodePlan:
        if self.all == bool(self.shards):
            raise ConfigError("give the numbers of shards, or --all")
        node = _member(ask, self.node)
        coming = sorted(set(self.shards or node.votes).difference(node.leads))
        what = (
            f"takes over shards {ranges_text(coming)}" if coming else "goes on leading these shards"
        )
        return NodePlan(f"{self.node} {what}; no copies move")

    def request(self) -> LeaderChange:
        return LeaderChange(self.node, tuple(sorted(set(self.shards))))


class Rebalance(NodeAction):
    """Spread the copies of shards and their leaders evenly over the nodes.

    The command shows first how many shards and bytes move. Then the cluster moves them by itself,
    also if nodes restart meanwhile. A copy is deleted only when the new one is complete.
    """

    command = "cluster rebalance"
    path = "/cluster/rebalance"
    operation_name = "rebalance"
    record = "rebalance shards"

    def plan(self, ask: Ask) -> NodePlan:
        seen = _cluster(ask)
        text, table = "no copies move", ""
        if seen.uneven:
            moves = msgspec.json.decode(ask(self.path), type=list[ShardMove])
            text, table = moves_text(moves), spread_text(seen, moves)
        if seen.chosen:
            back = ranges_text(sorted(seen.chosen))
            text = f"shards {back} go back to their usual leaders; {text}"
        return NodePlan(text, table=table)

    def request(self) -> LeaderChange:
        return LeaderChange()


class FinalizeUpgrade(NodeAction):
    """Enable the features of the version that all nodes run. This cannot be undone.

    It is only needed with --hold-upgrades, which lets the nodes return to the earlier version until
    then.
    """

    command = "cluster finalize"
    path = "/cluster/finalize"
    operation_name = "finalizeUpgrade"
    record = "finalize upgrade"

    def plan(self, ask: Ask) -> NodePlan:
        return NodePlan("afterward, the nodes cannot return to an earlier version")

    def request(self) -> LeaderChange:
        return LeaderChange()


def _cluster(ask: Ask) -> ClusterStatus:
    return decode_cluster(ask("/cluster/members"))


def _member(ask: Ask, name: str) -> MemberStatus:
    nodes = {node.node: node for node in _cluster(ask).nodes}
    if name not in nodes or nodes[name].state == "removed":
        names = ", ".join(each for each, node in nodes.items() if node.state != "removed")
        raise NotFound(f"there is no node {name}, only {names}")
    return nodes[name]


ACTIONS: Final[tuple[type[NodeAction], ...]] = (
    AddNode,
    PromoteNode,
    RemoveNode,
    DrainNode,
    UndrainNode,
    TransferLeaders,
    Rebalance,
    FinalizeUpgrade,
)
