"""Tests for `raftmq top`: the live cluster view and its keyboard shortcuts."""

import os
import tty

import click
import pytest

from broker.cli.commands.top import _ORDER, TopView, describe, node_loads, top
from broker.http.overview import OverviewView, Sums
from broker.wire.status import NodeStatus, PeerStatus, QueueStatus, SessionStatus, ShardStatus


def queue(name: str, ready: int) -> QueueStatus:
    return QueueStatus(
        vhost="/",
        name=name,
        shard=1,
        durable=True,
        exclusive=False,
        auto_delete=False,
        ready=ready,
        checked_out=0,
        consumers=0,
    )


def shard(number: int, leader: str) -> ShardStatus:
    return ShardStatus(
        shard=number, role="follower", leader=leader, term=1, commit=1, applied=1, last=1
    )


def session(id: int, node: str, connected: bool) -> SessionStatus:
    return SessionStatus(
        id=id, vhost="/", user="guest", node=node, epoch=1, client={}, connected=connected
    )


STATUS = NodeStatus(
    version="0.1.0",
    node="n2",
    boot=1,
    cluster="test",
    ready=True,
    reason="",
    peers=[PeerStatus(node="n1", connected=True), PeerStatus(node="n3", connected=False)],
    shards=[shard(0, "n1"), shard(1, "n1"), shard(2, "n2"), shard(3, "")],
    sessions=[session(1, "n1", True), session(2, "n1", False), session(3, "n2", True)],
    queues=[],
)


def test_node_load_includes_shard_leader_and_session_counts() -> None:
    seen = [(n.node, n.connected, n.leads, n.sessions) for n in node_loads(STATUS)]
    assert seen == [("n1", True, 2, 1), ("n2", True, 1, 1), ("n3", False, 0, 0)]


def test_top_lists_first_queues_and_counts_remainder() -> None:
    overview = OverviewView(
        cluster="test",
        node="n2",
        version="0.1.0",
        findings=[],
        sums=Sums(ready=300, publish_rate=2.5),
        oldest=[],
        hour=None,
    )
    queues = [queue(f"q{number}", 300 - number) for number in range(25)]
    text = describe(
        TopView(overview=overview, nodes=node_loads(STATUS), queues=queues), "ready", 24
    )
    assert "2.5 in" in text and "300 ready" in text
    assert "q19 " in text and "q20 " not in text
    assert text.endswith("... and 5 more queues")


def test_keyboard_shortcuts_sort_and_quit(monkeypatch: pytest.MonkeyPatch) -> None:
    keyboard, terminal = os.openpty()
    tty.setcbreak(terminal)
    with os.fdopen(terminal) as stdin, click.Context(top) as context:
        monkeypatch.setattr("sys.stdin", stdin)
        context.meta[_ORDER] = "busy"
        for key, order in ((b"r", "ready"), (b"x", "ready"), (b"o", "oldest"), (b"B", "busy")):
            os.write(keyboard, key)
            top.wait(context, 5.0)
            assert context.meta[_ORDER] == order
        os.write(keyboard, b"q")
        with pytest.raises(KeyboardInterrupt):
            top.wait(context, 5.0)
    os.close(keyboard)
