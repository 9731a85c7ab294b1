"""Tests of muting warnings with commands and over HTTP, on real nodes."""

import json

import pytest
from click.testing import CliRunner

from broker import protocol as p
from broker.cli import cli
from tests.end_to_end.http_calls import ADMIN, ask, basic, client_of
from tests.support.certificates import Authority, secured_by
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow

PARKED, FAIL = "RaftMQMessagesParked", "RaftMQTasksFail"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("mutes")
    settings = secured_by(Authority(folder / "ca").issue("node", "127.0.0.1"))
    with Cluster(folder / "cluster", nodes=1, settings=settings) as cluster:
        cluster.wait_settled()
        with client_of(cluster) as client:
            client.add_user("ann", {"*": "operator"}, "right")
            client.add_user("bob", {"shop": "operator"}, "right")
        yield cluster


def raftmq(cluster, line, code=0, login="ann:right@"):
    url = f"raftmq://{login}{cluster.nodes[0].address}//"
    result = CliRunner().invoke(cli, [*line.split(), "--url", url])
    assert result.exit_code == code, (result.output, result.exception)
    return result.stdout if "--json" in line else f"{result.output}{result.exception or ''}"


def test_doctor_shows_muted_warning_and_exits_with_0(cluster):
    with client_of(cluster) as client:
        client.declare_queue("mail", arguments={"x-dead-letter-exchange": "x", "x-message-ttl": 1})
        client.publish(b"", routing_key="mail")
    eventually(lambda: f"[{PARKED}]" in raftmq(cluster, "status"), 10, "a dead letter")
    checks = {each["check"] for each in json.loads(raftmq(cluster, "doctor --json", 1))["findings"]}
    for check in checks - {PARKED}:
        raftmq(cluster, f"warning mute {check} 1h")
    assert "did you mean 'mail'?" in raftmq(cluster, f"warning mute {PARKED} 2h --queue mial", 1)
    raftmq(cluster, f"warning mute {PARKED} 2h --queue mail")
    output = raftmq(cluster, "doctor")
    assert "no problems found, apart from muted warnings\nmuted by ann until " in output
    assert f"{PARKED} for queue 'mail'\n  There is 1 dead letter in queue 'mail'." in output
    assert json.loads(raftmq(cluster, "doctor --json"))["mutes"][-1]["queue"] == "mail"
    assert "needs a unit" in raftmq(cluster, f"warning mute {PARKED} 2", 1)
    raftmq(cluster, f"warning mute {PARKED} 2h")
    assert "whole check remains muted" in raftmq(cluster, f"warning unmute {PARKED} --queue mail")
    raftmq(cluster, f"warning unmute {PARKED}")
    assert f"[{PARKED}]" in raftmq(cluster, "doctor", 1)


def test_short_task_name_is_resolved(cluster):
    with client_of(cluster) as client:
        client.declare_queue("q")
        for task in ("shop.pay", "shop.send", "mail.send"):
            content = p.Content({}, {"task": task, "id": task}, b"")
            client.publish(p.encode_content(content), routing_key="q")
        assert "several tasks" in raftmq(cluster, f"warning mute {FAIL} 1h --task send", 1)
        empty = {"check": FAIL, "duration": "1h", "task": ""}
        assert ask(cluster.nodes[0], "/warnings/mute", ADMIN, "POST", empty)[0] == 400
        mute = json.loads(raftmq(cluster, f"warning mute {FAIL} 1h --task pay --json"))
        client.delete_queue("q")
    target = {"check": FAIL, "vhost": "/", "task": "shop.pay", "queue": ""}
    target |= {"worker": "", "node": "", "limit": "", "entry": ""}
    assert mute == {**target, "by": "ann", "until_ms": mute["until_ms"]}
    assert mute in json.loads(raftmq(cluster, "warning muted --json"))
    assert json.loads(raftmq(cluster, f"warning unmute {FAIL} --task pay --json")) == target
    assert "shop.pay" not in raftmq(cluster, "warning muted")


def test_operator_of_one_virtual_host_is_confined_to_it(cluster):
    node, bob = cluster.nodes[0], basic("bob")
    for check, vhost in ((FAIL, "/"), ("clock_skew", "shop")):
        raftmq(cluster, f"warning mute {check} 1h")
        target = {"check": check, "vhost": vhost}
        assert ask(node, "/warnings/mute", bob, "POST", {**target, "duration": "1h"})[0] == 403
        assert ask(node, "/warnings/unmute", bob, "POST", target)[0] == 403
    body = {"check": FAIL, "vhost": "shop", "duration": "1h"}
    mute = ask(node, "/warnings/mute", bob, "POST", body)[1]
    assert (mute["vhost"], mute["by"]) == ("shop", "bob")
    assert ask(node, "/warnings/muted", bob)[1] == [mute]
    assert ask(node, "/overview", bob)[1]["mutes"] == [{**mute, "findings": []}]
    assert ask(node, "/status", bob)[0] == 403
    records = [(e["did"], e["what"], e["outcome"]) for e in ask(node, "/audit", ADMIN)[1]]
    assert records.count(("mute warning", body, "done")) == 1


@pytest.mark.long
def test_mutes_apply_without_a_majority_but_not_to_safety_checks(tmp_path):
    with Cluster(tmp_path, shards=2) as cluster:
        cluster.wait_ready()
        checks = {"RaftMQPeerAway", "RaftMQNodeNotReady"}
        for check in checks:
            raftmq(cluster, f"warning mute {check} 1h", login="")
        for node in cluster.nodes[1:]:
            cluster.kill(node)
        eventually(lambda: ask(cluster.nodes[0], "/ready", {})[0] == 503, 30, "the outage")
        report = json.loads(raftmq(cluster, "doctor --json", 1, login=""))
        assert {each["check"] for each in report["mutes"] if each["findings"]} == checks
        assert "RaftMQShardWithoutLeader" in {each["check"] for each in report["findings"]}
        raftmq(cluster, "status", 1, login="")


def test_command_states_the_scope_and_rejects_unknown_subjects(cluster):
    for words, scope in (
        ("RaftMQWorkerDied", "every worker in virtual host '/'"),
        ("RaftMQDiskFills", "again with --node NAME"),
        ("RaftMQDiskFills --node n1", "not cover other nodes"),
        ("RaftMQLimitNear --limit queues_max", "not cover other limits"),
        ("RaftMQBackupMissed", "all warnings of this check in the cluster"),
    ):
        assert scope in raftmq(cluster, f"warning mute {words} 1h")
        raftmq(cluster, f"warning unmute {words}")
    for words, error in (
        ("RaftMQWorkerDied --worker w9", "'w9' is unknown"),
        ("RaftMQDiskFills --node n9", "no node 'n9'"),
        ("RaftMQDiskFills --worker w9", "only by node"),
        ("RaftMQLimitNear --limit queues", "no limit 'queues'"),
    ):
        assert error in raftmq(cluster, f"warning mute {words} 1h", 1)
