"""A worker's warm, soft and cold shutdown: what its running task's message becomes."""

from __future__ import annotations

import signal
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
from celery import Celery
from celery.contrib.testing.worker import start_worker

from tests.support.celery_app import hold, record
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow

SOFT_S = 3.0
GRACE_S = 60
AT_ONCE_S = 20.0
"""Less than the grace: a session that did not say goodbye would keep its messages for longer."""


class Running:
    """A worker with a task that runs until `release` is called, and one more that waits."""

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

    def __enter__(self) -> Running:
        self.worker.start()
        self.worker.wait_ready()
        words = (str(self._path), 1, str(self._gate))
        self.app.send_task(hold.name, words, queue=self.queue)
        eventually(lambda: self.words == ["begins"], 20, "a task that runs")
        if self._pool == "prefork":
            # A shutdown waits for or cancels only the tasks whose start the main process knows.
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
        """The worker's exit code."""
        assert self.worker.process is not None
        return self.worker.process.wait(20)

    @property
    def words(self) -> list[str]:
        """What the first task has written down."""
        return [line[1] for line in lines_of(self._path) if line[0] == "1"]

    @property
    def messages(self) -> tuple[int, int]:
        """(ready, checked out)."""
        queue = self.cluster.queue(self.queue)
        return queue.ready, queue.checked_out


@pytest.fixture
def running(triple: Cluster, tmp_path: Path) -> Iterator[Running]:
    with Running(triple, tmp_path) as running:
        yield running


@pytest.fixture
def softly(triple: Cluster, tmp_path: Path) -> Iterator[Running]:
    with Running(triple, tmp_path, SOFT_S) as running:
        yield running


@pytest.mark.parametrize("asked", ["by a signal", "from afar"])
def test_warm(running: Running, asked: str) -> None:
    """The task is done and acknowledged, what waits is left to others."""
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


def test_warm_while_the_solo_pool_runs_a_task(triple: Cluster, tmp_path: Path) -> None:
    """The worker has received the second task, and does not run it before it ends."""
    with Running(triple, tmp_path, pool="solo") as running:
        eventually(lambda: running.messages == (0, 2), 10, "both messages in the worker")
        running.signal(signal.SIGTERM)
        running.release()
        assert running.wait() == 0
        assert lines_of(tmp_path / "lines") == [["1", "begins"], ["1", "ends"]]
        assert running.messages == (1, 0)


def test_cold_while_the_solo_pool_runs_a_task(triple: Cluster, tmp_path: Path) -> None:
    """The worker has received the second task, and does not run it in the signal's handler."""
    with Running(triple, tmp_path, pool="solo") as running:
        eventually(lambda: running.messages == (0, 2), 10, "both messages in the worker")
        running.signal(signal.SIGQUIT)
        running.wait()
        assert running.words == ["begins"]
        assert len(lines_of(tmp_path / "lines")) == 1
        eventually(lambda: running.messages[0] >= 1, AT_ONCE_S, "what was waiting")


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_warm_while_the_cluster_is_away(tmp_path: Path, pool: str) -> None:
    """The worker tries to send its heartbeat, and tries again without end."""
    with Cluster(tmp_path, nodes=1) as cluster:
        cluster.wait_ready()
        brief = {"broker_transport_options": {"reconnect_timeout": 0.5}}
        with Worker(cluster.url, tmp_path, pool=pool, configuration=brief) as worker:
            worker.wait_ready()
            cluster.kill(cluster.nodes[0])
            eventually(lambda: "still cannot be reached" in worker.log(), 30, "it to try again")
            assert worker.stop(20) == 0


def test_cold(running: Running) -> None:
    """The task is cut off, and its message is there for another worker at once."""
    running.signal(signal.SIGQUIT)
    running.wait()
    assert running.words == ["begins"]
    eventually(lambda: running.messages == (2, 0), AT_ONCE_S, "both messages back")


def test_soft_and_done_in_time(softly: Running) -> None:
    """The task that ends before the time is acknowledged."""
    softly.signal(signal.SIGQUIT)
    eventually(lambda: "Initiating Soft Shutdown" in softly.worker.log(), 10, "a soft shutdown")
    softly.release()
    softly.wait()
    assert softly.words == ["begins", "ends"]
    eventually(lambda: softly.messages == (1, 0), AT_ONCE_S, "what was waiting alone")


def test_soft_and_not_done_in_time(softly: Running) -> None:
    """The task that does not is cut off then, and not lost."""
    softly.signal(signal.SIGQUIT)
    eventually(lambda: "Initiating Soft Shutdown" in softly.worker.log(), 10, "a soft shutdown")
    softly.wait()
    assert softly.words == ["begins"]
    eventually(lambda: softly.messages == (2, 0), AT_ONCE_S, "both messages back")


def test_what_was_cut_off_runs_elsewhere(running: Running, tmp_path: Path) -> None:
    running.signal(signal.SIGQUIT)
    running.wait()
    running.release()
    with Worker(running.cluster.url, tmp_path, name="heir", queue=running.queue) as heir:
        heir.wait_ready()
        eventually(lambda: sum(running.messages) == 0, 20, "an empty queue")
    assert running.words == ["begins", "begins", "ends"]


def test_a_worker_in_a_thread_of_a_test_ends_at_once(triple: Cluster) -> None:
    """Without signals it sees that it is to end only when its event loop wakes."""
    name = f"threaded-{uuid.uuid4().hex}"
    with Celery("tests", broker=triple.url, set_as_current=False) as app:
        app.conf.update(task_default_queue=name, worker_enable_remote_control=False)
        with start_worker(app, perform_ping_check=False, shutdown_timeout=5):
            pass  # it raises when the worker has not ended by then
        with app.connection_for_write() as connection:
            connection.default_channel.queue_delete(name)
