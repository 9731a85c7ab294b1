"""Tests for the check of whether a node can be stopped safely."""

from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from broker.cli.commands import check_stop
from broker.cli.commands.check_stop import LAG_MAX, StopCheck, describe, evaluate_stop
from broker.cli.connection import NoResponse
from broker.wire.status import ClusterStatus, MemberStatus, NodeStatus, ShardStatus

COMMIT = 5000


def members(votes: dict[str, list[int]], *, settled: bool = True) -> ClusterStatus:
    nodes = [
        MemberStatus(
            node=node, address="", state="member", known=True, connected=True, votes=of, learns=[]
        )
        for node, of in votes.items()
    ]
    return ClusterStatus(version=1, settled=settled, moving=[], nodes=nodes)


def status(
    node: str, votes: list[int], *, last: int = COMMIT, receiving: str = "", ready: bool = True
) -> NodeStatus:
    shards = [
        ShardStatus(
            shard=number,
            role="follower",
            leader="n1",
            term=1,
            commit=min(last, COMMIT),
            applied=1,
            last=last,
            receiving=receiving,
        )
        for number in votes
    ]
    return NodeStatus(
        version="0.1.0",
        node=node,
        boot=1,
        cluster="test",
        ready=ready,
        reason="",
        peers=[],
        shards=shards,
        sessions=[],
        queues=[],
    )


THREE = {"n1": [0, 1], "n2": [0, 1], "n3": [0, 1]}


def check_with_down(votes: dict[str, list[int]], *away: str, name: str = "n2") -> StopCheck:
    nodes = {node: status(node, of) for node, of in votes.items() if node not in away}
    return evaluate_stop(name, members(votes), nodes, {})


def test_stopping_one_of_three_nodes_is_safe_only_if_others_are_up() -> None:
    assert check_with_down(THREE) == StopCheck(
        node="n2", safe=True, reasons=[], failures_borne=0, clients=0
    )
    assert check_with_down(THREE, "n3").reasons == [
        "shards 0-1 would become unavailable: n3 is down"
    ]
    assert check_with_down(THREE, "n2").safe, "it is down already"


def test_quorum_counts_only_voters_of_each_shard() -> None:
    five = {"n1": [0, 1], "n2": [0, 1], "n3": [0, 1], "n4": [0], "n5": [0]}
    assert check_with_down(five, "n4").safe
    assert check_with_down(five, "n3").reasons == ["shard 1 would become unavailable: n3 is down"]
    assert check_with_down({node: [0] for node in five}).failures_borne == 1


@pytest.mark.parametrize("votes", [{"n2": [0]}, {"n1": [0], "n2": [0]}])
def test_no_node_can_stop_in_one_or_two_node_cluster(votes: dict[str, list[int]]) -> None:
    assert check_with_down(votes).reasons == [
        "shard 0 would become unavailable: too few other nodes have a replica"
    ]


@pytest.mark.parametrize(
    ("third", "safe"),
    [
        (status("n3", [0, 1], last=COMMIT - LAG_MAX), True),
        (status("n3", [0, 1], last=COMMIT - LAG_MAX - 1), False),
        (status("n3", [0, 1], receiving="n1"), False),
        (status("n3", [0]), False),
        (status("n3", [0, 1], ready=False), False),
        (None, False),
    ],
)
def test_lagging_or_unresponsive_node_does_not_count_toward_quorum(
    third: NodeStatus | None, safe: bool
) -> None:
    nodes = {node: status(node, [0, 1]) for node in ("n1", "n2")} | ({"n3": third} if third else {})
    found = evaluate_stop("n2", members(THREE), nodes, {} if third else {"n3": "log in"})
    assert found.safe == safe
    assert describe(found).startswith("yes, n2" if safe else "no, do not stop n2")


def test_stop_is_unsafe_while_shards_move() -> None:
    nodes = {node: status(node, [0, 1]) for node in THREE}
    assert (
        "data is moving" in evaluate_stop("n2", members(THREE, settled=False), nodes, {}).reasons[0]
    )


@pytest.mark.parametrize(("words", "code"), [(["--wait", "5s"], 0), (["--wait", "2s"], 1), ([], 2)])
def test_wait_option_polls_until_stop_is_safe(
    words: list[str], code: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No node responds to the first poll, and one node is down in the next two."""
    clock = iter(range(99))
    looks = iter(
        [None, check_with_down(THREE, "n1"), check_with_down(THREE, "n1"), check_with_down(THREE)]
    )

    def fake_check(*_: str) -> tuple[StopCheck, bool]:
        found = next(looks)
        if found is None:
            raise NoResponse("no node is responding")
        return found, found.safe

    monkeypatch.setattr(check_stop, "_query_and_check", fake_check)
    monkeypatch.setattr(check_stop, "time", SimpleNamespace(monotonic=clock.__next__, sleep=id))
    assert CliRunner().invoke(check_stop.check_stop, ["n2", *words]).exit_code == code


def with_third(state: str, votes: dict[str, list[int]]) -> ClusterStatus:
    cluster = members(votes | {"n3": []})
    return replace(cluster, nodes=[*cluster.nodes[:-1], replace(cluster.nodes[-1], state=state)])


TWO = {"n1": [0], "n2": [0]}


@pytest.mark.parametrize(
    ("cluster", "waits"),
    [
        (members({"n2": [0]}), False),
        (members(TWO), False),
        (with_third("removed", TWO), False),
        (replace(members({"n1": [0], "n2": [1], "n3": [2]}), replication_factor=1), False),
        (members(TWO, settled=False), True),
        (with_third("joining", {"n2": [0]}), True),
        (with_third("member", TWO), True),
        (members({"n1": [0], "n2": []}), True),
        (members(THREE), True),
    ],
)
def test_wait_option_fails_immediately_if_waiting_cannot_help(
    cluster: ClusterStatus, waits: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only n2 is running."""
    sleeps: list[float] = []
    clock = SimpleNamespace(monotonic=lambda: sum(sleeps), sleep=sleeps.append)
    monkeypatch.setattr(check_stop, "time", clock)
    monkeypatch.setattr(check_stop, "fetch_members", lambda _: cluster)
    monkeypatch.setattr(
        check_stop, "fetch_node_statuses", lambda _: ({"n2": status("n2", [0])}, {})
    )
    result = CliRunner().invoke(check_stop.check_stop, ["n2", "--wait", "60s"])
    assert (result.exit_code, sum(sleeps)) == (1, 60 if waits else 0)
    assert "no, do not stop n2" in result.output
