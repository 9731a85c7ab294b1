"""Tests that a worker keeps a long-running task through network and node failures."""

import time
from itertools import pairwise
from pathlib import Path

import pytest

from broker.wire.status import SessionStatus
from tests.kombu_transport.application import hold, note
from tests.support.celery_worker import Worker, lines_of, send
from tests.support.cluster import Cluster, ClusterNode, eventually
from tests.support.link import Link
from tests.support.long_variants import long_case

GRACE_S = 5.0  # the transport's default grace period
APPLICATION = "tests.kombu_transport.application"

pytestmark = pytest.mark.slow


def sessions_of(cluster: Cluster, worker: Worker) -> dict[int, SessionStatus]:
    """Return the sessions of a worker's main process, by ID."""
    assert worker.process is not None
    pid = str(worker.process.pid)
    everywhere = cluster.status(cluster.responsive[0]).sessions
    return {session.id: session for session in everywhere if session.client.get("pid") == pid}


class LongTask:
    """A worker running a task that blocks until the test releases it.

    A second worker consumes from the same queue and would run the task if it were redelivered.
    """

    def __init__(self, cluster: Cluster, url: str, directory: Path, pool: str) -> None:
        self.cluster = cluster
        self.path, self.gate = directory / "lines", directory / "gate"
        self.worker = Worker(url, directory, name="long", pool=pool, application=APPLICATION)
        self.other = Worker(cluster.url, directory, name="other", application=APPLICATION)

    def begin(self) -> dict[int, SessionStatus]:
        """Start the workers and the task, and return the first worker's sessions."""
        self.worker.start()
        self.worker.wait_ready()
        send(self.cluster.url, hold, str(self.path), 1, str(self.gate))
        eventually(lambda: lines_of(self.path), 15, "the task to begin")
        self.other.start()
        self.other.wait_ready()
        return sessions_of(self.cluster, self.worker)

    def end(self, before: dict[int, SessionStatus]) -> None:
        """Release the task. Assert that it ran once and that its sessions survived."""
        ends = time.monotonic() + GRACE_S + 2  # long enough for a lost session to expire
        eventually(lambda: time.monotonic() > ends, 30, "the grace to be over")
        assert len(lines_of(self.path)) == 1, "no other worker received the task"
        send(self.cluster.url, note, str(self.path), 2)
        eventually(lambda: len(lines_of(self.path)) == 2, 20, "the other worker to work")
        self.gate.touch()
        eventually(lambda: len(lines_of(self.path)) == 3, 20, "the task to end")
        assert lines_of(self.path)[2] == ["1", "done"]
        eventually(lambda: self._left() == (0, 0), 20, "the ack to be done")
        assert before.keys() <= sessions_of(self.cluster, self.worker).keys(), "the same sessions"
        for word in ("Traceback", "Connection to broker lost", "redelivered"):
            assert word not in self.worker.log()
        # The worker continues, because the ack freed its prefetch slot.
        assert self.other.stop() == 0
        send(self.cluster.url, note, str(self.path), 3)
        eventually(lambda: len(lines_of(self.path)) == 4, 20, "the next task")
        assert lines_of(self.path)[3][3] == "False"

    def _left(self) -> tuple[int, int]:
        queue = self.cluster.queue("celery")
        return queue.ready, queue.checked_out

    def __enter__(self) -> LongTask:
        return self

    def __exit__(self, *_: object) -> None:
        self.worker.end()
        self.other.end()


@pytest.mark.parametrize("pool", ["prefork", long_case("threads")])  # without Celery's event loop
def test_long_task_survives_tcp_connection_reset(
    cluster: Cluster, tmp_path: Path, pool: str
) -> None:
    own = cluster.nodes[0]
    with (
        Link(own.address) as link,
        LongTask(cluster, f"raftmq://{link.address}//", tmp_path, pool) as long,
    ):
        before = long.begin()
        assert {session.node for session in before.values()} == {own.id}
        assert link.opened >= len(before)
        link.cut()
        # The client has learned all node addresses from the broker, so it bypasses the proxy.
        eventually(lambda: _resumed(cluster, long, before), 15, "the sessions to be resumed")
        long.end(before)


def _resumed(cluster: Cluster, long: LongTask, before: dict[int, SessionStatus]) -> bool:
    now = sessions_of(cluster, long.worker)
    return all(
        id in now and now[id].connected and now[id].epoch > was.epoch for id, was in before.items()
    )


@pytest.mark.parametrize("how", [long_case("restarted"), "killed"])
def test_long_task_survives_restart_or_loss_of_node_serving_its_worker(
    cluster: Cluster, tmp_path: Path, how: str
) -> None:
    own = cluster.nodes[0]
    with LongTask(cluster, cluster.url_of(own), tmp_path, "prefork") as long:
        before = long.begin()
        assert {session.node for session in before.values()} == {own.id}
        if how == "restarted":
            assert cluster.terminate(own) == 0
            cluster.restart(own)
            cluster.wait_ready()
        else:
            cluster.kill(own)
        long.end(before)


@pytest.mark.smoke
def test_long_task_survives_repeated_leader_failover(cluster: Cluster, tmp_path: Path) -> None:
    with LongTask(cluster, cluster.url, tmp_path, "threads") as long:
        before = long.begin()
        killed: list[ClusterNode] = []
        for _ in range(2):
            leader = cluster.leader_of_queue("celery")
            cluster.kill(leader)
            killed.append(leader)
            eventually(lambda: cluster.leader_of_queue("celery"), 15, "another leader")
            cluster.restart(leader)
            cluster.wait_ready()
            cluster.wait_caught_up()
        long.end(before)


def test_task_of_killed_worker_is_redelivered_with_higher_token(
    cluster: Cluster, tmp_path: Path
) -> None:
    path, gate = tmp_path / "lines", tmp_path / "gate"
    for attempt in range(3):
        with Worker(cluster.url, tmp_path, name=f"w{attempt}", application=APPLICATION) as worker:
            worker.wait_ready()
            if attempt == 0:
                send(cluster.url, hold, str(path), 1, str(gate))
            died = time.monotonic()
            eventually(lambda n=attempt: len(lines_of(path)) > n, GRACE_S + 20, "an attempt")
            assert attempt == 0 or time.monotonic() - died < GRACE_S + 20
            worker.kill()
    numbers, times, tokens, redelivered = zip(*lines_of(path), strict=True)
    assert numbers == ("1",) * 3
    assert redelivered == ("False", "True", "True")
    assert [int(token) for token in tokens] == sorted({int(token) for token in tokens})
    assert int(tokens[0]) > 0
    gaps = [float(later) - float(earlier) for earlier, later in pairwise(times)]
    assert min(gaps) > GRACE_S / 2, "a lost link is no clean end: wait first"
