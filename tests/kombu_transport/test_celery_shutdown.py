"""Tests of what happens to in-flight messages in a warm, soft and cold worker shutdown."""

import signal
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
from celery import Celery
from celery.contrib.testing.worker import start_worker

from tests.support.celery_app import hold, record
from tests.support.celery_worker import Worker, lines_of, send
from tests.support.cluster import Cluster, eventually
from tests.support.long_variants import long_case

pytestmark = pytest.mark.slow

SOFT_S = 3.0
GRACE_S = 60
AT_ONCE_S = 20.0
"""Shorter than the grace period, for which an uncleanly closed session keeps its messages."""


class BusyWorker:
    """A worker with one task that runs until `release` is called, and a second task waiting."""

    def __init__(
        self, cluster: Cluster, folder: Path, soft_s: float = 0.0, pool: str = "prefork"
    ) -> None:
        self.cluster, self.queue = cluster, f"shutdown-{uuid.uuid4().hex}"
        self._path, self._gate = folder / "lines", folder / "gate"
        self._pool = pool
        self.worker = Worker(
            cluster.url,
            folder,
            name="leaving",
            pool=pool,
            queue=self.queue,
            configuration={
                "worker_soft_shutdown_timeout": soft_s,
                "worker_prefetch_multiplier": 4 if pool == "solo" else 1,
                "broker_transport_options": {"session_grace": GRACE_S},
            },
        )
        self.app = Celery("tests", broker=cluster.url, set_as_current=False)

    def __enter__(self) -> BusyWorker:
        self.worker.start()
        self.worker.wait_ready()
        words = (str(self._path), 1, str(self._gate))
        self.app.send_task(hold.name, words, queue=self.queue)
        eventually(lambda: self.words == ["begins"], 20, "a task that runs")
        if self._pool == "prefork":
            # A shutdown waits for or cancels only tasks that the main process has seen start.
            asked = self.app.control.inspect(["leaving@test"], timeout=5, limit=1)
            eventually(lambda: (asked.active() or {}).get("leaving@test"), 20, "an active task")
        self.app.send_task(record.name, (str(self._path), 2), queue=self.queue)
        eventually(lambda: sum(self.messages) == 2, 10, "two messages")
        return self

    def __exit__(self, *_: object) -> None:
        self.worker.end()
        with self.app.connection_for_write() as connection:
            connection.default_channel.queue_delete(self.queue)
        self.app.close()

    def signal(self, number: int) -> None:
        assert self.worker.process is not None
        self.worker.process.send_signal(number)

    def release(self) -> None:
        self._gate.touch()

    def wait(self) -> int:
        """Wait for the worker to exit and return its exit code."""
        assert self.worker.process is not None
        return self.worker.process.wait(20)

    @property
    def words(self) -> list[str]:
        """The events that the first task has recorded."""
        return [line[1] for line in lines_of(self._path) if line[0] == "1"]

    @property
    def messages(self) -> tuple[int, int]:
        """The numbers of ready and in-flight messages in the queue."""
        queue = self.cluster.queue(self.queue)
        return queue.ready, queue.checked_out


@pytest.fixture
def running(triple: Cluster, tmp_path: Path) -> Iterator[BusyWorker]:
    with BusyWorker(triple, tmp_path) as running:
        yield running


@pytest.fixture
def softly(triple: Cluster, tmp_path: Path) -> Iterator[BusyWorker]:
    with BusyWorker(triple, tmp_path, SOFT_S) as running:
        yield running


@pytest.mark.parametrize("asked", ["by a signal", "from afar"])
def test_warm_shutdown_finishes_running_task_and_leaves_next_queued(
    running: BusyWorker, asked: str
) -> None:
    if asked == "from afar":
        running.app.control.shutdown(["leaving@test"])
    else:
        running.signal(signal.SIGTERM)
    eventually(lambda: running.cluster.queue(running.queue).consumers == 0, 10, "no consumer")
    assert running.words == ["begins"]
    running.release()
    assert running.wait() == 0
    assert running.words == ["begins", "ends"]
    assert running.messages == (1, 0)


def test_warm_shutdown_of_solo_pool_requeues_prefetched_task(
    triple: Cluster, tmp_path: Path
) -> None:
    with BusyWorker(triple, tmp_path, pool="solo") as running:
        eventually(lambda: running.messages == (0, 2), 10, "both messages in the worker")
        running.signal(signal.SIGTERM)
        running.release()
        assert running.wait() == 0
        assert lines_of(tmp_path / "lines") == [["1", "begins"], ["1", "ends"]]
        assert running.messages == (1, 0)


def test_warm_shutdown_during_startup_runs_no_task(triple: Cluster, tmp_path: Path) -> None:
    """Without an event loop, the task would not be acknowledged and would run again."""
    queue, path = f"shutdown-{uuid.uuid4().hex}", tmp_path / "lines"
    send(triple.url, record, str(path), 1, queue=queue)
    with Worker(
        triple.url,
        tmp_path,
        pool="solo",
        queue=queue,
        arguments=("--without-gossip", "--include", "tests.kombu_transport.stop_when_ready"),
    ) as worker:
        assert worker.process.wait(60) == 0
    assert lines_of(path) == []
    eventually(lambda: triple.queue(queue).ready == 1, AT_ONCE_S, "the requeued task")


def test_cold_shutdown_of_solo_pool_requeues_prefetched_task(
    triple: Cluster, tmp_path: Path
) -> None:
    """The worker must not run the prefetched task inside the signal handler."""
    with BusyWorker(triple, tmp_path, pool="solo") as running:
        eventually(lambda: running.messages == (0, 2), 10, "both messages in the worker")
        running.signal(signal.SIGQUIT)
        running.wait()
        assert running.words == ["begins"]
        assert len(lines_of(tmp_path / "lines")) == 1
        eventually(lambda: running.messages[0] >= 1, AT_ONCE_S, "the queued task")


@pytest.mark.parametrize("pool", ["prefork", long_case("gevent")])
def test_warm_shutdown_completes_during_cluster_outage(tmp_path: Path, pool: str) -> None:
    """The worker would otherwise retry sending its heartbeat indefinitely."""
    with Cluster(tmp_path, nodes=1) as cluster:
        cluster.wait_ready()
        brief = {"broker_transport_options": {"reconnect_timeout": 0.5}}
        with Worker(cluster.url, tmp_path, pool=pool, configuration=brief) as worker:
            worker.wait_ready()
            cluster.kill(cluster.nodes[0])
            eventually(lambda: "is still unreachable" in worker.log(), 30, "a retry")
            assert worker.stop(20) == 0


def test_cold_shutdown_requeues_running_task_immediately(running: BusyWorker) -> None:
    running.signal(signal.SIGQUIT)
    running.wait()
    assert running.words == ["begins"]
    eventually(lambda: running.messages == (2, 0), AT_ONCE_S, "both messages back")


def test_soft_shutdown_acknowledges_task_that_finishes_in_time(softly: BusyWorker) -> None:
    softly.signal(signal.SIGQUIT)
    eventually(lambda: "Initiating Soft Shutdown" in softly.worker.log(), 10, "a soft shutdown")
    softly.release()
    softly.wait()
    assert softly.words == ["begins", "ends"]
    eventually(lambda: softly.messages == (1, 0), AT_ONCE_S, "only the queued task")


def test_soft_shutdown_requeues_task_that_exceeds_timeout(softly: BusyWorker) -> None:
    softly.signal(signal.SIGQUIT)
    eventually(lambda: "Initiating Soft Shutdown" in softly.worker.log(), 10, "a soft shutdown")
    softly.wait()
    assert softly.words == ["begins"]
    eventually(lambda: softly.messages == (2, 0), AT_ONCE_S, "both messages back")


def test_task_interrupted_by_shutdown_runs_on_another_worker(
    running: BusyWorker, tmp_path: Path
) -> None:
    running.signal(signal.SIGQUIT)
    running.wait()
    running.release()
    with Worker(running.cluster.url, tmp_path, name="heir", queue=running.queue) as heir:
        heir.wait_ready()
        eventually(lambda: sum(running.messages) == 0, 20, "an empty queue")
    assert running.words == ["begins", "begins", "ends"]


def test_embedded_worker_stops_promptly(triple: Cluster) -> None:
    """Without signals, the worker detects a stop request only when its event loop wakes up."""
    name = f"threaded-{uuid.uuid4().hex}"
    with Celery("tests", broker=triple.url, set_as_current=False) as app:
        app.conf.update(task_default_queue=name, worker_enable_remote_control=False)
        with start_worker(app, perform_ping_check=False, shutdown_timeout=5):
            pass  # `start_worker` raises if the worker doesn't stop within the timeout
        with app.connection_for_write() as connection:
            connection.default_channel.queue_delete(name)
