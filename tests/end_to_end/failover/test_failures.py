"""Tests for what applications observe while nodes crash, stop and restart."""

import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.client import Client
from tests.end_to_end.traffic import Publisher, assert_each_once, publish, receive
from tests.support.celery_app import hang_once, record
from tests.support.celery_worker import Worker, lines_of, send
from tests.support.cluster import Cluster, eventually
from tests.support.long_variants import long_case

LEAVE_S = 20.0
"""Leadership handover timeout, set far above the duration of anything else in a test."""
ELECTION_S = 2.0
"""Minimum time without contact with the leader before a follower starts an election."""
GRACE_S = 5.0  # the client's default grace period
STEADY = {"RAFTMQ_LEAVE_MS": str(int(LEAVE_S * 1000)), "RAFTMQ_ELECTION_TICKS": "40"}
"""Settings that make an unwanted timeout clearly longer than delays on a busy machine."""

pytestmark = pytest.mark.slow


@pytest.mark.smoke
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_killed_node_causes_no_loss_or_duplicates(cluster: Cluster, role: str) -> None:
    with Publisher(cluster.url, "work") as publisher:
        publisher.wait_more(100)
        leader = cluster.leader_of_queue("work")
        follower = next(node for node in cluster.nodes if node is not leader)
        victim = leader if role == "leader" else follower
        cluster.kill(victim)
        publisher.wait_more(100)
        cluster.restart(victim)
        publisher.wait_more(50)
        cluster.wait_ready()
    cluster.wait_caught_up()
    assert_each_once(receive(cluster.url, "work", publisher.confirmed), publisher.confirmed)


def test_new_connection_fails_over_when_node_in_url_is_down(cluster: Cluster) -> None:
    url = cluster.url_of("n1")
    with Client(url) as client:
        client.declare_queue("work")
    cluster.kill("n1")
    with Client(url) as client:
        client.publish(b"there", "", "work")
    assert cluster.queue("work").ready == 1


@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL])
def test_backlog_survives_shutdown_or_crash_of_all_nodes(
    cluster: Cluster, how: signal.Signals
) -> None:
    publish(cluster.url, "work", range(200))
    for node in cluster.nodes:
        assert node.process is not None
        node.process.send_signal(how)
    for node in cluster.nodes:
        assert node.process is not None
        assert node.process.wait(10) in (0, -signal.SIGKILL)
    cluster.start()
    cluster.wait_ready()
    assert cluster.queue("work").ready == 200
    assert_each_once(receive(cluster.url, "work", 200), 200)


def test_node_without_quorum_stays_up_and_reports_why_it_is_not_ready(
    cluster: Cluster,
) -> None:
    lone, *others = cluster.nodes
    for node in others:
        cluster.kill(node)
    eventually(lambda: lone.http("/ready")[0] == 503, 15, "not ready any more")
    assert cluster.status(lone).reason
    assert lone.http("/health")[0] == 200
    for node in others:
        cluster.restart(node)
    cluster.wait_ready()
    publish(cluster.url, "work", range(3))


def test_task_of_killed_worker_is_redelivered(cluster: Cluster, tmp_path: Path) -> None:
    seen = tmp_path / "seen"
    with Worker(cluster.url, tmp_path, name="w1") as doomed:
        doomed.wait_ready()
        send(cluster.url, hang_once, str(seen), 1)
        eventually(lambda: lines_of(seen), 15, "the task to start")
        doomed.kill()
        died = time.monotonic()
        with Worker(cluster.url, tmp_path, name="w2"):
            eventually(lambda: len(lines_of(seen)) == 2, GRACE_S + 15, "the task to come back")
            assert time.monotonic() - died > GRACE_S / 2, "a lost link is no clean end: wait first"
    assert lines_of(seen) == [["1", "first"], ["1", "again"]]


@pytest.mark.parametrize("pool", ["prefork", long_case("threads")])  # without Celery's event loop
def test_worker_resumes_consuming_after_losing_its_session(
    cluster: Cluster, tmp_path: Path, pool: str
) -> None:
    seen = tmp_path / "seen"
    options = {"session_grace": 1, "reconnect_timeout": 2}
    with Worker(
        cluster.url, tmp_path, pool=pool, configuration={"broker_transport_options": options}
    ) as worker:
        worker.wait_ready()
        before = {session.id for session in cluster.status("n1").sessions}
        for node in cluster.nodes:
            cluster.kill(node)
        # The worker does not always log the lost connection. Celery's heartbeat may hit it first
        # and silently block the loop until it can publish again.
        ends = time.monotonic() + 2 * options["reconnect_timeout"]
        eventually(lambda: time.monotonic() > ends, 10, "the client to have given up")
        for node in cluster.nodes:
            cluster.restart(node)
        cluster.wait_ready()
        send(cluster.url, record, str(seen), 7)
        eventually(lambda: lines_of(seen), 40, "the task to run")
        eventually(
            lambda: before.isdisjoint(session.id for session in cluster.status("n1").sessions),
            20,
            "the lost sessions to end",
        )
    assert lines_of(seen) == [["7", "w1@test"]]


def test_worker_can_start_before_cluster(tmp_path: Path) -> None:
    seen = tmp_path / "seen"
    cluster = Cluster(tmp_path)
    with Worker(cluster.url, tmp_path) as worker:
        eventually(lambda: "Cannot connect" in worker.log() or "ERROR" in worker.log(), 25, "a try")
        with cluster:
            cluster.wait_ready()
            send(cluster.url, record, str(seen), 7)
            eventually(lambda: lines_of(seen), 40, "the task to run")
    assert lines_of(seen) == [["7", "w1@test"]]


@pytest.fixture
def steady(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, settings=STEADY) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.mark.timing
def test_rolling_restart_avoids_election_timeout_and_loses_no_message(steady: Cluster) -> None:
    cluster = steady
    with Publisher(cluster.url, "work") as publisher:
        publisher.wait_more(100)
        publisher.longest_pause_s = 0.0
        for node in cluster.nodes:
            assert cluster.terminate(node, LEAVE_S + 10) == 0
            publisher.wait_more(50)
            cluster.restart(node)
            cluster.wait_ready()
            cluster.wait_caught_up()
        pause_s = publisher.longest_pause_s
    assert pause_s < ELECTION_S, "a graceful leader shutdown needs no election"
    assert_each_once(receive(cluster.url, "work", publisher.confirmed), publisher.confirmed)


def test_simultaneous_shutdown_does_not_wait_for_leadership_handover(steady: Cluster) -> None:
    cluster = steady
    began = time.monotonic()
    for node in cluster.nodes:
        assert node.process is not None
        node.process.terminate()
    for node in cluster.nodes:
        assert node.process is not None
        assert node.process.wait(LEAVE_S + 10) == 0
    assert time.monotonic() - began < LEAVE_S / 2, "less than a node has for handing over"
