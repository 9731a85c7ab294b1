"""Tests of every `celery control` command and its effect."""

import threading
import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from celery import Celery

from tests.kombu_transport.remote import RemoteControl, commands
from tests.support.celery_app import hold, record
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow


class EventCollector:
    """Collects all Celery events in a background thread."""

    def __init__(self, url: str) -> None:
        self.events: list[dict[str, Any]] = []
        self._app = Celery("watch", broker=url, set_as_current=False)
        self._ready = threading.Event()
        self._thread = threading.Thread(target=self._capture, daemon=True)
        self._receiver: Any = None
        self._thread.start()
        assert self._ready.wait(10)

    def _capture(self) -> None:
        with self._app.connection_for_read() as connection:
            self._receiver = self._app.events.Receiver(connection, {"*": self.events.append})
            self._receiver.on_consume_ready = lambda *_, **__: self._ready.set()
            self._receiver.capture(limit=None, timeout=None, wakeup=False)

    def kinds(self, start: int = 0, uuid: str | None = None) -> list[str]:
        """Return the event types from index `start` on, optionally only for the task `uuid`."""
        return [one["type"] for one in self.events[start:] if uuid in (None, one.get("uuid"))]

    def end(self) -> None:
        self._receiver.should_stop = True
        self._thread.join(10)
        self._app.close()


@pytest.fixture(scope="module")
def watch(triple: Cluster) -> Iterator[EventCollector]:
    watch = EventCollector(triple.url)
    yield watch
    watch.end()


class TaskSender:
    """Sends tasks to the test worker and checks which of them ran."""

    def __init__(self, remote: RemoteControl, path: Path) -> None:
        self.app, self.queue, self.path = remote.app, remote.queue, path

    def send(self, number: int = 0, **options: Any) -> str:
        """Send a task that records `number`, and return its id."""
        options = {"queue": self.queue, **options}
        id: str = self.app.send_task(record.name, (str(self.path), number), **options).id
        return id

    def wait(self, count: int) -> None:
        eventually(lambda: len(lines_of(self.path)) >= count, 20, f"{count} lines of tasks")
        assert len(lines_of(self.path)) == count

    def numbers(self) -> list[int]:
        return sorted(int(line[0]) for line in lines_of(self.path))


@pytest.fixture
def bench(remote: RemoteControl, tmp_path: Path) -> TaskSender:
    return TaskSender(remote, tmp_path / "lines")


def test_add_and_cancel_consumer_take_effect(
    remote: RemoteControl, bench: TaskSender, triple: Cluster
) -> None:
    aside = f"aside-{uuid.uuid4().hex}"
    bench.send(1, queue=aside)
    assert remote.control("add_consumer", aside) == {"ok": f"add consumer {aside}"}
    bench.wait(1)
    said = remote.control("cancel_consumer", aside)
    assert said == {"ok": f"no longer consuming from {aside}"}
    eventually(lambda: triple.queue(aside).consumers == 0, 10, "no consumer")
    bench.send(2, queue=aside)
    bench.send(3)
    bench.wait(2)
    assert bench.numbers() == [1, 3]
    assert triple.queue(aside).ready == 1
    with bench.app.connection_for_write() as connection:
        connection.default_channel.queue_delete(aside)


def test_pool_grows_shrinks_and_restarts(
    remote: RemoteControl, bench: TaskSender, triple: Cluster
) -> None:
    """The prefetch count follows the pool size, at four messages per process."""
    gate, path = remote.folder / "pool-gate", remote.folder / "pool-lines"

    def processes(count: int) -> None:
        def size() -> int:
            return len(remote.inspect("stats")["pool"]["processes"])

        eventually(lambda: size() == count, 10, f"{count} processes")

    def checked_out(count: int) -> None:
        eventually(
            lambda: triple.queue(bench.queue).checked_out == count, 10, f"{count} checked out"
        )

    for number in range(14):
        bench.app.send_task(hold.name, (str(path), number, str(gate)), queue=bench.queue)
    checked_out(4)
    processes(1)
    assert remote.control("pool_grow", "2") == {"ok": "pool will grow"}
    processes(3)
    checked_out(12)
    eventually(lambda: len(lines_of(path)) == 3, 20, "three tasks that run")
    gate.touch()
    eventually(lambda: len(lines_of(path)) == 28, 20, "all tasks done")
    # A task writes its last line before the pool has its result, and only idle processes can be
    # removed.
    eventually(lambda: remote.inspect("active") == [], 20, "idle processes")
    assert remote.control("pool_shrink", "2") == {"ok": "pool will shrink"}
    processes(1)
    before = remote.inspect("stats")["pool"]["processes"]
    assert remote.control("pool_restart") == {"ok": "reload started"}
    eventually(lambda: remote.inspect("stats")["pool"]["processes"] != before, 20, "a pool")
    bench.send(1)
    bench.wait(1)


def test_rate_limit_and_time_limit_are_applied(remote: RemoteControl, bench: TaskSender) -> None:
    said = remote.control("rate_limit", record.name, "5/s")
    assert said == {"ok": "new rate limit set successfully"}
    begun = time.monotonic()
    for number in range(8):
        bench.send(number)
    bench.wait(8)
    assert 1.2 < time.monotonic() - begun < 10, "one immediately, and then one every 200 ms"
    assert bench.numbers() == list(range(8))
    said = remote.control("rate_limit", record.name, "0")
    assert "ok" in said
    said = remote.control("time_limit", record.name, "10", "20")
    assert said == {"ok": "time limits set successfully"}
    shown = remote.inspect("registered", "time_limit", "soft_time_limit")
    assert f"{record.name} [time_limit=20.0 soft_time_limit=10.0]" in shown


def test_revoke_and_terminate_stop_tasks(remote: RemoteControl, bench: TaskSender) -> None:
    known, unknown = uuid.uuid4().hex, uuid.uuid4().hex
    assert known in remote.control("revoke", known, unknown)["ok"]
    said = remote.control("revoke_by_stamped_headers", "tests=stamped")["ok"]
    assert "flagged as revoked" in said
    bench.send(1, task_id=known)
    bench.send(2, headers={"stamped_headers": ["tests"], "stamps": {"tests": "stamped"}})
    bench.send(3)
    bench.wait(1)
    assert bench.numbers() == [3]
    path, never = remote.folder / "terminated", remote.folder / "never"
    sent = bench.app.send_task(hold.name, (str(path), 1, str(never)), queue=bench.queue)
    eventually(lambda: len(lines_of(path)) == 1, 20, "a task that runs")
    assert remote.control("terminate", "TERM", sent.id) == {"ok": f"terminate: {sent.id}"}
    bench.send(4)
    bench.wait(2)
    assert lines_of(path) == [["1", "begins"]]


def test_events_can_be_enabled_and_disabled(
    remote: RemoteControl, bench: TaskSender, watch: EventCollector
) -> None:
    def has_succeeded(id: str) -> bool:
        return "task-succeeded" in watch.kinds(uuid=id)

    assert remote.control("enable_events") == {"ok": "task events enabled"}
    loud = bench.send(1)
    eventually(lambda: has_succeeded(loud), 20, "events of a task")
    assert {"task-received", "task-started"} <= set(watch.kinds(uuid=loud))
    assert remote.control("disable_events") == {"ok": "task events disabled"}
    silent = bench.send(2)
    bench.wait(2)
    start = len(watch.events)
    assert remote.control("heartbeat") is None
    eventually(lambda: "worker-heartbeat" in watch.kinds(start), 10, "a heartbeat")
    assert not watch.kinds(uuid=silent)


def test_autoscale_changes_pool_size(
    remote: RemoteControl, triple: Cluster, tmp_path: Path
) -> None:
    queue, path, gate = f"autoscale-{uuid.uuid4().hex}", tmp_path / "lines", tmp_path / "gate"
    app, node = remote.app, ["scaled@test"]

    def processes() -> int:
        stats = app.control.inspect(node, timeout=5).stats()
        return len(stats[node[0]]["pool"]["processes"])

    with Worker(
        triple.url,
        tmp_path,
        name="scaled",
        queue=queue,
        arguments=("--autoscale", "2,1"),
        environment={"AUTOSCALE_KEEPALIVE": "1"},
    ) as worker:
        worker.wait_ready()
        assert processes() == 1
        for number in range(4):
            app.send_task(hold.name, (str(path), number, str(gate)), queue=queue)
        eventually(lambda: len(lines_of(path)) == 2, 20, "two tasks that run")
        said = app.control.autoscale(max=4, min=1, destination=node, reply=True, timeout=5)
        assert said == [{node[0]: {"ok": "autoscale now max=4 min=1"}}]
        eventually(lambda: len(lines_of(path)) == 4, 20, "four tasks that run")
        assert processes() == 4
        gate.touch()
        eventually(lambda: len(lines_of(path)) == 8, 20, "four tasks done")
        eventually(lambda: processes() == 1, 20, "one process")
        assert worker.stop() == 0


CONTROL = (
    *("add_consumer", "autoscale", "cancel_consumer", "disable_events", "election"),
    *("enable_events", "heartbeat", "pool_grow", "pool_restart", "pool_shrink", "rate_limit"),
    *("revoke", "revoke_by_stamped_headers", "shutdown", "terminate", "time_limit"),
)


def test_all_commands_are_tested() -> None:
    """Fail when Celery adds a control command.

    `shutdown` is tested in test_celery_shutdown.py. `election` is not tested: it takes no arguments
    on the command line, and as a broadcast it crashes a lone worker with an IndexError inside
    Celery.
    """
    assert sorted(CONTROL) == commands("control")
