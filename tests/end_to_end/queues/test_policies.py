"""Tests for policies, headers exchanges and alternate exchanges on a real cluster."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from broker.client import Client, Content
from broker.errors import InvalidArgument, NoRoute, NotFound, PreconditionFailed, ResourceExhausted
from tests.support.cluster import Cluster, eventually
from tests.support.commands import assert_refused, raftmq

pytestmark = pytest.mark.slow


def test_policy_applies_to_queue_declared_by_application(
    calm_cluster: Cluster, tmp_path: Path
) -> None:
    first, second = calm_cluster.nodes[0], calm_cluster.nodes[1]
    words = ("policy", "set", "short", "^tasks", "max-length=2", "overflow=reject-publish")
    with Client(calm_cluster.url_of(first)) as client:
        client.declare_queue("tasks.a")
        client.declare_queue("other")
        for _ in range(2):
            client.publish(b"x", routing_key="tasks.a")
        done = raftmq(*words, cwd=tmp_path, RAFTMQ_URL=calm_cluster.url_of(second))
        assert done.returncode == 0, done.stderr
        assert done.stdout == "set policy 'short': max-length=2, overflow=reject-publish\n"

        def refused() -> bool:
            try:
                client.publish(b"x", routing_key="tasks.a")
            except ResourceExhausted:
                return True
            return False

        eventually(refused, 10, "the limit holds")
        for _ in range(10):
            client.publish(b"x", routing_key="other")
        client.declare_queue("tasks.b")  # a new queue gets the policy immediately
        for _ in range(2):
            client.publish(b"x", routing_key="tasks.b")
        with pytest.raises(ResourceExhausted):
            client.publish(b"x", routing_key="tasks.b")
        rows = {row["name"]: row for row in client.inspect("queues")}
        assert rows["tasks.b"]["policy"] == "short" and rows["other"]["policy"] == ""
        assert rows["tasks.a"]["settings"] == {"max-length": 2, "overflow": "reject-publish"}
        listed = raftmq(
            "policy", "list", "--json", "--url", calm_cluster.url_of(second), cwd=tmp_path
        )
        assert json.loads(listed.stdout) == [
            {
                "vhost": "/",
                "name": "short",
                "pattern": "^tasks",
                "apply_to": "queues",
                "priority": 0,
                "settings": {"max-length": 2, "overflow": "reject-publish"},
            }
        ]
        client.delete_policy("short")
        eventually(lambda: not refused(), 10, "the limit is gone")
        with pytest.raises(NotFound):
            client.delete_policy("short")


def test_ttl_policy_takes_effect_on_existing_queue(calm_cluster: Cluster) -> None:
    with Client(calm_cluster.url) as client:
        client.declare_queue("brief")
        client.declare_queue("dead")
        settings = {
            "message-ttl": 100,
            "dead-letter-exchange": "",
            "dead-letter-routing-key": "dead",
        }
        client.set_policy("ttl", "^brief$", settings, priority=5)
        assert [(each.name, each.priority) for each in client.policies()] == [("ttl", 5)]

        def expires() -> bool:
            client.publish(b"x", routing_key="brief")
            return client.declare_queue("dead", passive=True).messages > 0

        eventually(expires, 20, "messages expire and are dead letters")
        client.delete_policy("ttl")


def test_messages_are_routed_by_headers_and_alternate_exchange(calm_cluster: Cluster) -> None:
    with Client(calm_cluster.url) as client:
        for name in ("pdf", "rest"):
            client.declare_queue(name)
        client.declare_exchange("unmatched", "fanout", internal=True)
        client.declare_exchange(
            "by-format", "headers", arguments={"alternate-exchange": "unmatched"}
        )
        client.declare_exchange("entry", "topic")
        client.bind_exchange("by-format", "entry", "documents.#")
        client.bind_queue("pdf", "by-format", arguments={"x-match": "all", "format": "pdf"})
        client.bind_queue("rest", "unmatched")
        for format in ("pdf", "png", "pdf"):
            content = Content({}, {"format": format}, b"body")
            client.publish(content, "entry", "documents.new", mandatory=True)
        with pytest.raises(NoRoute):
            client.publish(b"", "entry", "letters.new", mandatory=True)
        counts = {
            name: client.declare_queue(name, passive=True).messages for name in ("pdf", "rest")
        }
        assert counts == {"pdf": 2, "rest": 1}
        client.unbind_exchange("by-format", "entry", "documents.#")
        with pytest.raises(NoRoute):
            client.publish(b"", "entry", "documents.new", mandatory=True)
        with pytest.raises(PreconditionFailed, match="x-match"):
            client.bind_queue("pdf", "by-format", arguments={"x-match": "most"})
        with pytest.raises(PreconditionFailed, match="x-message-ttl"):
            client.declare_queue("wrong", arguments={"x-message-ttl": -1})
        with pytest.raises(InvalidArgument, match="pattern is invalid"):
            client.set_policy("p", "(", {"max-length": 1})
        assert client.publish(b"", routing_key="pdf") is None, "the client lives"


def test_cli_lists_exchanges_bindings_and_policies_and_explains_errors(
    calm_cluster: Cluster, tmp_path: Path
) -> None:
    with Client(calm_cluster.url) as client:
        client.declare_queue("q")
        client.declare_exchange("e", "topic", arguments={"alternate-exchange": "f"})
        client.declare_exchange("f", "fanout", internal=True)
        client.bind_queue("q", "e", "a.#", arguments={"note": 1})
        client.bind_exchange("f", "e", "b")

    def ask(*words: str) -> subprocess.CompletedProcess[str]:
        return raftmq(*words, cwd=tmp_path, RAFTMQ_URL=calm_cluster.url)

    exchanges = ask("exchange", "list")
    assert exchanges.returncode == 0, exchanges.stderr
    lines = exchanges.stdout.splitlines()
    assert lines[0].split() == ["VHOST", "NAME", "TYPE", "KIND", "POLICY", "ARGUMENTS"]
    assert any(
        line.split() == ["/", "e", "topic", "durable", "alternate-exchange=f"] for line in lines
    )
    assert any(line.split() == ["/", "f", "fanout", "durable,", "internal"] for line in lines)
    rows = json.loads(ask("exchange", "list", "--json").stdout)
    assert {"e": "topic", "f": "fanout"}.items() <= {r["name"]: r["kind"] for r in rows}.items()
    bound = ask("queue", "bindings", "q")
    assert bound.stdout.splitlines()[1].split() == ["/", "e", "a.#", "queue", "q", "note=1"]
    led = ask("exchange", "bindings", "e", "--json")
    assert [(r["queue"], r["destination"]) for r in json.loads(led.stdout)] == [
        ("q", ""),
        ("", "f"),
    ]
    for words, because in (
        (("p", "q", "max-length"), "is not valid; use setting=value"),
        (("p", "q", "max-length=many"), "max-length must be a whole number"),
        (("p", "q", "max-length=1", "max-length=2"), "set twice"),
        (("p", "q", "{"), "settings"),
    ):
        assert_refused(ask("policy", "set", *words), because)
    for words, because in (
        (("set", "p", "(", "max-length=1"), "pattern is invalid"),
        (("set", "p", "q", "max-len=1"), "'max-len' is not a policy setting"),
        (("delete", "nix"), "there is no policy 'nix'"),
    ):
        result = ask("policy", *words)
        assert result.returncode == 1 and because in result.stderr, result.stderr
    for words, because in (
        (("policy", "delete", "nix"), "`raftmq policy list`"),
        (("queue", "bindings", "nix"), "`raftmq queue list`"),
        (("exchange", "bindings", "nix"), "`raftmq exchange list`"),
        (("exchange", "bindings", "nix", "--json"), "there is no exchange 'nix'"),
    ):
        result = ask(*words)
        assert result.returncode == 1 and because in result.stderr, result.stderr
        assert result.stdout == ""
    for bare in ("amq.fanout", "f"):
        assert json.loads(ask("exchange", "bindings", bare, "--json").stdout) == []
    assert ask("policy", "set", "short", "^q$", "max-length=9").returncode == 0
    asked = ask("policy", "delete", "short", "--dry-run")
    assert asked.stdout == (
        "would delete policy 'short' (queues '^q$': max-length=9); nothing was changed\n"
    )
    assert "short" in ask("policy", "list").stdout
    assert ask("policy", "delete", "short").returncode == 0, "a script is not asked"
    empty = ask("policy", "list")
    assert empty.stdout.split() == [
        "VHOST",
        "NAME",
        "PATTERN",
        "APPLIES",
        "TO",
        "PRIORITY",
        "SETTINGS",
    ]


def test_queue_pause_survives_full_cluster_restart(cluster: Cluster, tmp_path: Path) -> None:
    def ask(*words: str) -> subprocess.CompletedProcess[str]:
        return raftmq("queue", *words, cwd=tmp_path, RAFTMQ_URL=cluster.url)

    with Client(cluster.url) as client:
        client.declare_queue("held back")
    assert ask("pause", "nix").returncode == 1
    paused = ask("pause", "held back")
    assert paused.returncode == 0, paused.stderr
    assert "`raftmq queue resume 'held back'`" in paused.stdout
    with Client(cluster.url) as client:

        def withholds() -> bool:
            """The queue's shard applies the pause only after shard 0 has confirmed it."""
            client.publish(b"probe", routing_key="held back")
            if delivery := client.channel().get("held back"):
                delivery.ack()
            return delivery is None

        eventually(withholds, 10, "the pause to take effect")
        client.purge_queue("held back")
    for node in cluster.nodes:
        cluster.kill(node)
    for node in cluster.nodes:
        cluster.restart(node)
    cluster.wait_ready()
    with Client(cluster.url) as client:
        client.publish(b"later", routing_key="held back")
        channel = client.channel()
        assert channel.get("held back") is None
        shown = ask("show", "held back").stdout
        assert re.search(r"yes since 2\d{3}-.* UTC: it accepts", shown)
        assert json.loads(ask("resume", "held back", "--json").stdout)["paused"] is False
        assert eventually(lambda: channel.get("held back"), 10, "it comes").payload == b"later"
