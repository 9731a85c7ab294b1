"""Tests for the session handshake, including clients that contact several nodes."""

from broker import protocol as p
from broker.core.metadata.machine import MetadataMachine
from tests.broker.lock_cluster import LockCluster


def test_hello_from_abandoned_connection_does_not_move_session() -> None:
    """The old `Hello` reaches shard 0 after another node has accepted the client."""
    cluster = LockCluster()
    ann = cluster.join("n1")
    registry = cluster.leader_replica(0).machine[MetadataMachine].registry
    token = ann.identity.ljust(16, b"!")
    early, late = (
        p.Hello(p.VERSION, ann.session, token, "/", "guest", {}, 0, {}, 1, turn) for turn in (2, 3)
    )
    ann.ask(late)
    here = registry.get(ann.session)
    told: list[p.AnyAnswer] = []
    cluster.on_client = lambda node, identity, answers: told.extend(answers)
    cluster.send_as("n2", b"given up", early)
    cluster.settle()
    assert registry.get(ann.session) == here
    assert [type(answer) for answer in told] == [p.Denied]


def test_node_that_receives_no_frames_does_not_reclaim_moved_session() -> None:
    cluster = LockCluster()
    ann = cluster.join("n1")
    deaf = next(name for name in ("n2", "n3") if name != cluster.leader_of(0))
    cluster.on_frame = lambda source, target, frame: b"" if target == deaf else frame
    token = ann.identity.ljust(16, b"!")
    again = p.Hello(p.VERSION, ann.session, token, "/", "guest", {}, 5_000, {})
    cluster.send_as(deaf, b"tried", again)
    cluster.settle()
    registry = cluster.leader_replica(0).machine[MetadataMachine].registry
    moved = registry.get(ann.session)
    assert moved is not None and moved.node == deaf
    cluster.run_until(lambda: not cluster.engines[deaf].serving())
    ann.send(again)
    cluster.settle()
    back = registry.get(ann.session)
    assert back is not None and back.node == ann.node
    cluster.run(60)
    assert registry.get(ann.session) == back


def test_client_metadata_is_truncated() -> None:
    cluster = LockCluster()
    usual = {"hostname": "w" * 253, "pid": "4711", "product": "raftmq", "version": "0.5.0"}
    cluster.on_client = lambda node, identity, answers: None
    long = usual | {"name": "\u20ac" * 3000, "more": "x"}
    for who, said in ((b"usual", usual), (b"long", long)):
        token = who.ljust(16, b"!")
        cluster.send_as("n1", who, p.Hello(p.VERSION, 0, token, "/", "guest", {}, 0, said))
    cluster.settle()
    kept = [record.client for record in cluster.leader_replica(0).machine[MetadataMachine].registry]
    assert kept[0] == usual
    assert kept[1].keys() == long.keys() - {"more"}
    assert long["name"].startswith(kept[1]["name"])
    size = sum(len(text.encode()) for pair in kept[1].items() for text in pair)
    assert 4096 - 3 < size <= 4096


def test_denied_client_receives_http_address_even_without_leader() -> None:
    cluster = LockCluster()
    cluster.on_frame = lambda source, target, frame: b""
    cluster.run_until(lambda: not cluster.engines["n1"].serving())
    told: list[p.AnyAnswer] = []
    cluster.on_client = lambda node, identity, answers: told.extend(answers)
    cluster.send_as("n1", b"old client", p.Hello(0, 0, b"", "/", "", {}, 0, {}))
    cluster.settle()
    (denied,) = told
    status = cluster.engines["n1"].status()
    assert isinstance(denied, p.Denied)
    assert (denied.http_address, denied.boot) == ("127.0.0.1:7652", status.boot)
    assert status.client_address == "n1:7650"
