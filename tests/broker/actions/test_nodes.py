"""Tests for the plans and requests of the actions that change cluster membership."""

from typing import Any

import click
import msgspec
import pytest

from broker.actions.nodes import (
    ACTIONS,
    AddNode,
    DrainNode,
    LeaderChange,
    NodeAction,
    NodeChange,
    Rebalance,
    RemoveNode,
    TransferLeaders,
    UndrainNode,
)
from broker.cli import cli
from broker.errors import ConfigError, NotFound, PreconditionFailed
from broker.wire.status import ClusterStatus, MemberStatus, ShardMove, encode_cluster


def member(name: str, votes: list[int], leads: list[int], **more: Any) -> MemberStatus:
    return MemberStatus(
        node=name,
        address=f"{name}:7651",
        known=True,
        connected=True,
        votes=votes,
        learns=[],
        leads=leads,
        **{"state": "member", **more},
    )


MOVE = ShardMove(shard=1, comes=["n2"], goes=["n1"], bytes=3_000_000)
NODES = [
    member("n1", [0, 1, 2], [0, 1]),
    member("n2", [0, 2], [2], drained=True),
    member("old", [], [], state="removed"),
]
SEEN = ClusterStatus(
    version=3, settled=True, moving=[], nodes=NODES, uneven=[MOVE], chosen={2: "n1"}
)
ANSWERS = {
    "/cluster/members": encode_cluster(SEEN),
    "/cluster/rebalance": msgspec.json.encode([MOVE]),
}


@pytest.mark.parametrize(
    ("action", "text", "posted"),
    [
        (
            RemoveNode(node="n2"),
            "1 member will remain without n2: any further failure will stop the cluster",
            NodeChange("n2"),
        ),
        (RemoveNode(node="old"), "old is neither a member nor joining", NodeChange("old")),
        (
            DrainNode(node="n1"),
            (
                "other nodes will take over shards 0-1 and the clients of n1; "
                "n1 will keep its replicas"
            ),
            LeaderChange("n1"),
        ),
        (UndrainNode(node="n2"), "n2 will resume leading its share of shards", LeaderChange("n2")),
        (
            UndrainNode(node="n1"),
            "n1 is not drained, so it already leads its share of shards",
            LeaderChange("n1"),
        ),
        (
            TransferLeaders(node="n1", shards=(2, 1, 2)),
            "n1 will take over shards 2; no replicas will move",
            LeaderChange("n1", (1, 2)),
        ),
        (
            TransferLeaders(node="n1", shards=(0,)),
            "n1 already leads these shards; no replicas will move",
            LeaderChange("n1", (0,)),
        ),
        (
            TransferLeaders(node="n2", all=True),
            "n2 will take over shards 0; no replicas will move",
            LeaderChange("n2"),
        ),
        (
            Rebalance(),
            (
                "shards 2 will return to their default leaders; "
                "1 shard will move: 1 replica, about 3.0 MB"
            ),
            LeaderChange(),
        ),
    ],
)
def test_node_action_describes_plan_and_builds_request(
    action: NodeAction, text: str, posted: NodeChange | LeaderChange
) -> None:
    plan = action.plan(ANSWERS.__getitem__)
    assert plan is not None and plan.text == text
    assert action.request() == posted


def test_add_node_has_no_plan() -> None:
    action = AddNode(node="n4", address="h:7651")
    assert action.plan(ANSWERS.__getitem__) is None
    assert action.request() == NodeChange("n4", "h:7651")


@pytest.mark.parametrize(
    ("action", "error", "text"),
    [
        (DrainNode(node="old"), NotFound, "there is no node old; the cluster has n1, n2"),
        (RemoveNode(node="mq1"), NotFound, "there is no node mq1; the cluster has n1, n2"),
        (TransferLeaders(node="n1"), ConfigError, "either shard numbers or --all"),
        (TransferLeaders(node="n1", shards=(1,), all=True), ConfigError, "or --all"),
    ],
)
def test_invalid_node_action_is_rejected_when_planned(
    action: NodeAction, error: type[Exception], text: str
) -> None:
    with pytest.raises(error, match=text):
        action.plan(ANSWERS.__getitem__)


def test_last_member_cannot_be_removed() -> None:
    alone = msgspec.structs.replace(SEEN, nodes=NODES[:1])
    with pytest.raises(PreconditionFailed, match="the only member"):
        RemoveNode(node="n1").plan(lambda path: encode_cluster(alone))


@pytest.mark.parametrize("action", ACTIONS)
def test_node_action_is_available_as_cluster_command(action: type[NodeAction]) -> None:
    group = cli.commands["cluster"]
    assert isinstance(group, click.Group)
    command = group.commands[action.verb()]
    assert command.help == action.help() != ""
    names = {parameter.name for parameter in command.params}
    assert ({"yes", "dry_run"} <= names) is action.can_be_planned()
