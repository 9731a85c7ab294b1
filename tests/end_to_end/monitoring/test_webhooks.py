"""Tests of the webhook and the heartbeat URL with real nodes and a local receiver."""

import json
from contextlib import suppress

import pytest
from click.testing import CliRunner

from broker.cli import cli
from broker.client import Client
from broker.errors import ResourceExhausted
from tests.end_to_end.http_calls import ask, basic, call, client_of, done
from tests.end_to_end.storage.disks import restored
from tests.kombu_transport.beat.support import HOURLY, store_in_the_past
from tests.support.certificates import Authority, secured_by
from tests.support.cluster import Cluster, eventually
from tests.support.hanging import TASK, HangingShop
from tests.support.receiver import SECRET, Receiver

pytestmark = pytest.mark.slow

DASHBOARD = "http://127.0.0.9/mq/"
FAST = {"RAFTMQ_DASHBOARD_URL": DASHBOARD, "RAFTMQ_WEBHOOK_CHECK_MS": "30", "no_proxy": "*"}
STORE_BYTES, BODY_BYTES = 16 << 20, 256 << 10


def raftmq(cluster, *words, input=None):
    """Return the exit code and the output, which must never contain the secret."""
    result = CliRunner().invoke(cli, [*map(str, words), "--url", cluster.url], input=input)
    output = f"{result.output}{result.exception or ''}"
    assert SECRET not in output
    return result.exit_code, output


def set_url(cluster, receiver, *options):
    assert raftmq(cluster, "webhook", "set", *options, input=f" {receiver.url}\r\n")[0] == 0


def park_message(cluster, queue):
    with Client(cluster.url) as client:
        client.declare_queue(
            queue, arguments={"x-dead-letter-exchange": "none", "x-message-ttl": 1}
        )
        client.publish(b"", routing_key=queue)


def wait_for(receiver, subject, *states):
    eventually(lambda: len(receiver.states(subject)) >= len(states), 30, f"{subject}: {states}")
    assert receiver.states(subject) == list(states)


def wait_until_recorded(cluster, receiver):
    """Wait for a test request, which is sent only after the last delivery has been recorded."""
    assert raftmq(cluster, "webhook", "test") == (
        0,
        "the webhook accepted the test: HTTP 200: ok\n",
    )
    assert any("test message" in each.message["text"] for each in receiver.requests)


@pytest.fixture(scope="module")
def single_node(tmp_path_factory):
    settings = {
        **FAST,
        "RAFTMQ_WEBHOOK_TIMEOUT_MS": "400",
        "RAFTMQ_STORE_BYTES_MAX": str(STORE_BYTES),
    }
    with Cluster(tmp_path_factory.mktemp("webhooks"), nodes=1, settings=settings) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture
def cluster(single_node):
    yield single_node
    for options in ((), ("--heartbeat",)):
        raftmq(single_node, "webhook", "remove", *options)
    assert SECRET not in single_node.nodes[0].log()
    assert "Traceback" not in single_node.nodes[0].log()


def test_rejected_message_is_dropped_and_later_ones_are_sent(cluster):
    with Receiver() as receiver:
        receiver.behavior = 400
        park_message(cluster, "rejected")
        set_url(cluster, receiver)
        eventually(lambda: receiver.requests, 30, "the first message")
        park_message(cluster, "later")

        def ids():
            return [each.message["id"] for each in receiver.requests]

        eventually(lambda: len(set(ids())) > 1, 30, "the next message")
        assert ids().count(ids()[0]) == 3
        assert "HTTP 400" in raftmq(cluster, "webhook", "show")[1]
    with Client(cluster.url) as client:
        for queue in ("rejected", "later"):
            client.delete_queue(queue)


def test_muted_warning_is_announced_when_its_mute_expires(cluster):
    mute = ("warning", "mute", "RaftMQMessagesParked", "--queue", "muted")
    with Receiver() as receiver:
        for queue in ("muted", "audible"):
            park_message(cluster, queue)
        assert raftmq(cluster, *mute, "1h")[0] == 0
        set_url(cluster, receiver)
        wait_for(receiver, "audible", "firing")
        assert receiver.states("muted") == []
        assert raftmq(cluster, *mute, "1s")[0] == 0
        wait_for(receiver, "muted", "firing")
    with Client(cluster.url) as client:
        for queue in ("muted", "audible"):
            client.delete_queue(queue)


@pytest.mark.smoke
def test_hung_and_failing_tasks_are_reported(tmp_path):
    with Receiver() as receiver, Cluster(tmp_path, nodes=1, settings=FAST) as cluster:
        cluster.wait_ready()
        set_url(cluster, receiver)

        def reported():
            return {event["name"] for event in receiver.events(TASK)}

        with HangingShop(cluster.url, tmp_path) as shop, shop.pool_worker("prefork", 2) as worker:
            shop.run_normally("prefork")
            shop.hang("prefork", "sleep")
            eventually(lambda: "RaftMQTaskHung" in reported(), 30, "a report of the hung task")
            for _ in range(120):
                shop.send(TASK, "no such function", str(tmp_path / "started"), queue="prefork")
            eventually(lambda: "RaftMQTasksFail" in reported(), 30, "a report of the failures")
            worker.kill()


@pytest.mark.parametrize("restart", [False, pytest.param(True, marks=pytest.mark.long)])
def test_warning_is_reported_once_across_failover_and_restart(tmp_path, restart):
    # Each health check waits a second for a killed node, until its link counts as lost.
    settings = FAST | {"RAFTMQ_BEAT_MS": "250", "RAFTMQ_LINK_LOST_MS": "1000"}
    nodes = Cluster(tmp_path, shards=2, settings=settings)
    with Receiver() as receiver, Receiver() as pulse, nodes as cluster:
        cluster.wait_settled()  # a new leader repeats a message that is not recorded yet
        set_url(cluster, receiver)
        set_url(cluster, pulse, "--heartbeat")
        park_message(cluster, "first")
        wait_for(receiver, "first", "firing")
        wait_until_recorded(cluster, receiver)
        eventually(lambda: pulse.requests, 30, "a heartbeat")

        receiver.behavior = "hang"
        park_message(cluster, "second")
        eventually(lambda: receiver.requests[-1].behavior == "hang", 30, "a request in progress")
        interrupted = receiver.requests[-1].message
        cluster.kill(killed := cluster.leader_of(0))
        receiver.behavior = 200
        wait_for(receiver, "second", "firing")
        assert [each.message for each in receiver.requests].count(interrupted) == 2
        park_message(cluster, "third")
        wait_for(receiver, "third", "firing")
        assert receiver.states("first") == receiver.states("second") == ["firing"]
        if not restart:
            return

        wait_for(receiver, killed.id, "firing")
        beats = len(pulse.requests)
        park_message(cluster, "degraded")
        wait_for(receiver, "degraded", "firing")
        wait_until_recorded(cluster, receiver)
        assert len(pulse.requests) == beats

        for node in cluster.running:
            cluster.kill(node)
        for node in cluster.nodes:
            cluster.restart(node)
        cluster.wait_ready()
        eventually(lambda: len(pulse.requests) > beats, 30, "heartbeats to resume")
        assert raftmq(cluster, "queue", "delete", "first", "--yes")[0] == 0
        wait_for(receiver, "first", "firing", "resolved")
        assert receiver.states("second") == receiver.states("third") == ["firing"]

        receiver.behavior = "hang"  # for the default timeout of 10 s
        park_message(cluster, "fourth")
        eventually(lambda: receiver.requests[-1].behavior == "hang", 30, "a request in progress")
        assert cluster.terminate(cluster.leader_of(0), timeout_s=6) == 0


def test_failing_receiver_is_retried_and_reported_while_the_node_serves(cluster):
    node = cluster.nodes[0]
    with Receiver() as receiver, Client(cluster.url) as client:
        receiver.behavior, receiver.headers = 429, {"Retry-After": "1"}
        set_url(cluster, receiver)
        park_message(cluster, "retried")
        eventually(lambda: receiver.requests, 30, "the first attempt")
        receiver.behavior = "drip"

        def is_reported():
            client.results.put("served", b"")
            return "webhook are failing: no response" in str(done(node, "GET", "/overview"))

        eventually(is_reported, 30, "the dashboard's warning")
        assert "webhook are failing" in raftmq(cluster, "doctor")[1]
        assert receiver.requests[1].at - receiver.requests[0].at >= 1
        assert len({each.message["id"] for each in receiver.requests}) == 1
        receiver.behavior = 200
        wait_for(receiver, "retried", "firing")
        eventually(lambda: not cluster.status(node).webhook_failures, 30, "the warning to clear")


@pytest.mark.long
def test_secured_node_requires_admin_and_reports_overdue_schedule(tmp_path):
    settings = FAST | secured_by(Authority(tmp_path / "ca").issue("node", "127.0.0.1"))
    with Receiver() as receiver, Cluster(tmp_path, nodes=1, settings=settings) as cluster:
        cluster.wait_ready()
        with client_of(cluster) as client:
            for role in ("operator", "admin"):
                client.add_user(f"{role}1", {"*": role}, "right")
            store_in_the_past(client, 7200).set({"late": HOURLY})
        node, operator, body = cluster.nodes[0], basic("operator1", "right"), {"url": receiver.url}
        assert ask(node, "/webhooks", operator, "PUT", body)[0] == 403
        assert ask(node, "/webhooks", operator)[0] == 403
        assert ask(node, "/webhooks", basic("admin1", "right"), "PUT", body)[0] == 200
        wait_for(receiver, "shop", "firing")
        assert receiver.events("shop")[0]["url"] == f"{DASHBOARD}#/schedule?vhost=%2F"
        assert SECRET not in node.log() + str(node.http("/audit"))


def test_full_node_accepts_a_url_and_reports_that_it_is_full(cluster):
    with Receiver() as receiver, Client(cluster.url) as client:
        client.declare_queue("backlog")

        def fill():
            with suppress(ResourceExhausted):
                for _ in range(STORE_BYTES // BODY_BYTES):
                    client.publish(bytes(BODY_BYTES), routing_key="backlog")
            return cluster.nodes[0].metric("raftmq_no_room")

        def reported():
            fill()  # unwritten commands also count as used space, so a rejection may be brief
            return "RaftMQNoRoom" in [each["name"] for each in receiver.events("n1")]

        eventually(fill, 30, "the node to be full")
        set_url(cluster, receiver)
        eventually(reported, 30, "the warning")
        client.delete_queue("backlog")
        eventually(lambda: not cluster.nodes[0].metric("raftmq_no_room"), 30, "free space")


def test_receiver_is_not_mistaken_for_the_cluster():
    with Receiver() as receiver:
        result = CliRunner().invoke(cli, ["webhook", "set", "--url", receiver.url], receiver.url)
        assert "--url selects the cluster" in f"{result.output}{result.exception}"
        assert receiver.requests == []


@pytest.mark.long
def test_url_is_not_restored(cluster, tmp_path):
    mute = done(
        cluster.nodes[0], "POST", "/warnings/mute", {"check": "clock_skew", "duration": "1h"}
    )
    with Receiver() as receiver:
        set_url(cluster, receiver)
        assert raftmq(cluster, "backup", tmp_path / "backup")[0] == 0
        assert raftmq(cluster, "backup", "--verify", tmp_path / "backup")[0] == 0
        with restored(tmp_path / "backup", tmp_path / "drill", 1) as drill:
            drill.wait_ready()
            assert done(drill.nodes[0], "GET", "/webhooks") == []
            assert done(drill.nodes[0], "GET", "/warnings/muted") == [mute]  # unlike the URL


def test_url_is_never_shown_or_exported(cluster, tmp_path):
    node, file = cluster.nodes[0], tmp_path / "url"
    assert "no webhook is set" in raftmq(cluster, "webhook", "test")[1]
    assert "readable file" in raftmq(cluster, "webhook", "set", f"127.0.0.1/{SECRET}")[1]
    assert call(node, "PUT", "/webhooks", {"url": f"127.0.0.1/{SECRET}"})[0] == 400
    with Receiver() as receiver:
        receiver.behavior = 404
        file.write_text(f"{receiver.url}\n", "utf-8-sig")
        assert raftmq(cluster, "webhook", "set", file)[0] == 0
        done(node, "PUT", "/webhooks", {"url": receiver.url, "heartbeat": True})
        code, output = raftmq(cluster, "webhook", "test")
        assert code == 1 and "HTTP 404: Cannot POST /***/***" in output
        assert not done(node, "POST", "/webhooks/test", {"heartbeat": True})["accepted"]
        assert "would remove" in raftmq(cluster, "webhook", "remove", "--dry-run")[1]
        shown = json.loads(raftmq(cluster, "webhook", "show", "--json")[1])
        assert [each["url"] for each in shown] == ["http://127.0.0.1/***"] * 2
        assert raftmq(cluster, "definitions", "export")[0] == 0
        for path in ("/webhooks", "/status", "/overview", "/metrics", "/audit"):
            status, body = node.http(path)
            assert status == 200 and SECRET.encode() not in body
