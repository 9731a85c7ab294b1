"""Tests of `celery events`, `celery amqp`, `celery beat`, Flower and rpc:// results."""

import contextlib
import json
import signal
import subprocess
import sys
import urllib.error
import urllib.request
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from celery import Celery, group

from tests.support.celery_app import CONFIGURATION, URL, add, fail, record
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import (
    ROOT,
    Cluster,
    die_with_parent,
    eventually,
    free_port,
    python_environment,
)

pytestmark = pytest.mark.slow

RPC = {"result_backend": "rpc://", "task_ignore_result": False}


def restore_sigint() -> None:
    """Restore the default SIGINT handler, because a background test run ignores SIGINT."""
    die_with_parent()
    signal.signal(signal.SIGINT, signal.SIG_DFL)


class CeleryProcess:
    """A `celery` subprocess with captured output."""

    def __init__(
        self,
        url: str,
        folder: Path,
        words: tuple[str, ...],
        *,
        configuration: dict[str, Any] | None = None,
        environment: dict[str, str] | None = None,
    ) -> None:
        self.log_path = folder / f"{words[0]}.log"
        settings = {URL: url, CONFIGURATION: json.dumps(configuration or {})}
        with self.log_path.open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "celery", "-A", "tests.support.celery_app", *words],
                cwd=ROOT,
                env=python_environment(**settings, **(environment or {})),
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=subprocess.STDOUT,
                preexec_fn=restore_sigint,
            )

    def log(self) -> str:
        return self.log_path.read_text(errors="replace")

    def wait_for_output(self, text: str, timeout_s: float = 20.0) -> None:
        eventually(lambda: text in self.log() or self._ended(), timeout_s, f"{text!r} printed")
        assert text in self.log(), self.log()

    def _ended(self) -> bool:
        return self.process.poll() is not None

    def end(self, number: int = signal.SIGTERM) -> int:
        """Send a signal and return the exit code."""
        self.process.send_signal(number)
        return self.process.wait(10)

    def __enter__(self) -> CeleryProcess:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait(10)
        print(f"--- {self.log_path.name} ---\n{self.log()[-4000:]}")


@pytest.fixture(scope="module")
def queue() -> str:
    return f"programs-{uuid.uuid4().hex}"


@pytest.fixture(scope="module")
def worker(
    triple: Cluster, tmp_path_factory: pytest.TempPathFactory, queue: str
) -> Iterator[Worker]:
    """A worker that sends task events and returns results over rpc://."""
    with Worker(
        triple.url,
        tmp_path_factory.mktemp("programs"),
        name="busy",
        queue=queue,
        configuration=RPC,
        arguments=("--task-events",),
    ) as worker:
        worker.wait_ready()
        yield worker


@pytest.fixture(scope="module")
def app(triple: Cluster) -> Iterator[Celery]:
    with Celery("tests", broker=triple.url, set_as_current=False) as app:
        app.conf.update(RPC, task_send_sent_event=True)
        yield app


# --- results over rpc:// ------------------------------------------------------------------


def test_rpc_backend_returns_results_and_errors(
    app: Celery, worker: Worker, queue: str, triple: Cluster
) -> None:
    sent = [app.send_task(add.name, (number, 1), queue=queue) for number in range(50)]
    assert [one.get(timeout=20) for one in sent] == [number + 1 for number in range(50)]
    failed = app.send_task(fail.name, ("as it should",), queue=queue)
    with pytest.raises(ValueError, match="as it should"):
        failed.get(timeout=20)
    several = group(app.signature(add.name, (n, n), queue=queue) for n in range(10))
    assert several.apply_async().get(timeout=20) == [2 * n for n in range(10)]


def test_rpc_reply_queue_is_deleted_when_consumer_stops(
    worker: Worker, queue: str, triple: Cluster
) -> None:
    with Celery("other", broker=triple.url, set_as_current=False) as app:
        app.conf.update(RPC)
        assert app.send_task(add.name, (1, 1), queue=queue).get(timeout=20) == 2
        replies = app.thread_oid
        assert triple.queue(replies).consumers == 1
        app.backend.result_consumer.stop()

    def names() -> set[str]:
        return {one.name for node in triple.nodes for one in triple.status(node).queues}

    eventually(lambda: replies not in names(), 10, "no queue for replies")


# --- tasks in batches ---------------------------------------------------------------------


def test_batched_tasks_run_and_aborted_batch_is_discarded(
    app: Celery, worker: Worker, queue: str, tmp_path: Path
) -> None:
    path = tmp_path / "lines"
    with app.producer_pool.acquire(block=True) as producer:
        with producer.batch(max_size=30):
            for number in range(100):
                words = (str(path), number)
                app.send_task(record.name, words, queue=queue, producer=producer)
        eventually(lambda: len(lines_of(path)) == 100, 20, "100 tasks done")
        with contextlib.suppress(ZeroDivisionError), producer.batch(max_size=30):
            app.send_task(record.name, (str(path), 100), queue=queue, producer=producer)
            _ = 1 / 0
        app.send_task(record.name, (str(path), 101), queue=queue, producer=producer)
    eventually(lambda: len(lines_of(path)) == 101, 20, "another task done")
    assert sorted(int(line[0]) for line in lines_of(path)) == [*range(100), 101]


# --- celery events, celery amqp, celery beat ----------------------------------------------


def test_events_dump_prints_task_events(
    app: Celery, worker: Worker, queue: str, triple: Cluster, tmp_path: Path
) -> None:
    with CeleryProcess(triple.url, tmp_path, ("events", "--dump")) as dump:
        dump.wait_for_output("starting capture")
        dump.wait_for_output("busy@test")  # a worker heartbeat shows that capture has started
        sent = app.send_task(record.name, (str(tmp_path / "lines"), 1), queue=queue)
        for word in ("task received", "task started", "task succeeded"):
            dump.wait_for_output(f"{word}: {record.name}({sent.id})")
        dump.end(signal.SIGINT)


AMQP = """\
exchange.declare scripted direct
queue.declare scripted.queue
queue.bind scripted.queue scripted scripted.key
basic.publish hello scripted scripted.key
basic.publish again scripted scripted.key
queue.declare scripted.queue true
basic.get scripted.queue
basic.ack 1
basic.publish nowhere scripted another.key
queue.purge scripted.queue
basic.get scripted.queue
queue.delete scripted.queue false false
exchange.delete scripted false
queue.declare scripted.queue true
"""


def test_amqp_shell_runs_scripted_commands(triple: Cluster, tmp_path: Path) -> None:
    with CeleryProcess(triple.url, tmp_path, ("amqp", "repl")) as shell:
        shell.process.communicate(AMQP.encode(), timeout=30)
        said = shell.log()
        assert shell.process.returncode == 0, said
    parts = said.split("OK")
    assert "connected." in parts[0]
    assert "queue:scripted.queue messages:2 consumers:0" in said
    assert "'body': 'hello'" in said or "'body': b'hello'" in said
    assert "1 messages deleted." in said, "one was acknowledged, one purged"
    assert "No messages in queue" in said
    assert (
        said.count("ERROR") == 1
        and "ERROR: NOT_FOUND - there is no queue 'scripted.queue'" in parts[-1]
    )


def test_default_beat_scheduler_sends_periodic_tasks(
    worker: Worker, queue: str, triple: Cluster, tmp_path: Path
) -> None:
    path = tmp_path / "lines"
    schedule = {"task": record.name, "schedule": 0.3, "args": [str(path), 1]}
    settings = {"beat_schedule": {"tick": {**schedule, "options": {"queue": queue}}}}
    words = ("beat", "--schedule", str(tmp_path / "schedule"), "--loglevel", "DEBUG")
    with CeleryProcess(triple.url, tmp_path, words, configuration=settings) as beat:
        eventually(lambda: len(lines_of(path)) >= 3, 20, "three ticks")
        assert beat.end() == 0
        begun = beat.log().count("Sending due task tick")
        sent = beat.log().count(f"{record.name} sent.")
    assert begun - sent in (0, 1), "the signal can interrupt only the last publish"
    eventually(lambda: sent <= len(lines_of(path)) <= begun, 10, f"{sent} ticks")


# --- Flower -------------------------------------------------------------------------------

Ask = Callable[..., Any]


@pytest.fixture(scope="module")
def flower(
    triple: Cluster, worker: Worker, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Ask]:
    """A function that calls Flower's API and returns the response, or None on an HTTP error."""
    pytest.importorskip("flower", reason="requires the `dev` group")
    port = free_port()
    words = ("flower", "--address=127.0.0.1", f"--port={port}", "--inspect_timeout=2000")
    open_api = {"FLOWER_UNAUTHENTICATED_API": "true"}

    def ask(path: str, body: dict[str, Any] | None = None) -> Any:
        request = urllib.request.Request(
            f"http://127.0.0.1:{port}{path}", None if body is None else json.dumps(body).encode()
        )
        with contextlib.suppress(OSError), urllib.request.urlopen(request, timeout=10) as answer:
            said = answer.read()
            return json.loads(said) if "json" in answer.headers["Content-Type"] else said.decode()
        return None

    folder = tmp_path_factory.mktemp("flower")
    with CeleryProcess(
        triple.url, folder, words, configuration=RPC, environment=open_api
    ) as program:
        eventually(lambda: ask("/healthcheck"), 20, "Flower that answers")
        yield ask
        assert "Traceback" not in program.log()


def test_flower_shows_workers(flower: Ask, queue: str) -> None:
    def inspected() -> dict[str, Any] | None:
        """Each part is the reply to a separate command, which can miss Flower's timeout."""
        parts = (flower("/api/workers?refresh=1") or {}).get("busy@test", {})
        return parts if {"active_queues", "registered", "stats"} <= set(parts) else None

    found = eventually(inspected, 20, "all replies of the worker")
    assert [one["name"] for one in found["active_queues"]] == [queue]
    assert record.name in found["registered"]
    assert found["stats"]["broker"]["transport"] == "raftmq"
    eventually(lambda: "busy@test" in flower("/workers"), 20, "an event of the worker")


def test_flower_shows_tasks(flower: Ask, app: Celery, queue: str, tmp_path: Path) -> None:
    sent = app.send_task(record.name, (str(tmp_path / "lines"), 5), queue=queue)

    def done() -> dict[str, Any] | None:
        info = flower(f"/api/task/info/{sent.id}")
        return info if info and info["state"] == "SUCCESS" else None

    info = eventually(done, 20, "a task that Flower saw succeed")
    assert (info["name"], info["worker"]) == (record.name, "busy@test")
    assert info["received"] and info["started"] and info["succeeded"]
    assert sent.id in flower("/api/tasks")
    metrics = flower("/metrics")
    assert f'flower_events_total{{task="{record.name}",type="task-succeeded"' in metrics


def test_flower_resizes_pool_and_sends_task(flower: Ask, queue: str) -> None:
    grown = flower("/api/worker/pool/grow/busy@test?n=1", {})
    assert "Growing" in grown["message"]
    shrunk = flower("/api/worker/pool/shrink/busy@test?n=1", {})
    assert "Shrinking" in shrunk["message"]
    # The task comes last, because a pool whose processes are all busy refuses to shrink.
    answered = flower(f"/api/task/send-task/{add.name}", {"args": [2, 3], "queue": queue})
    assert answered["task-id"]


def test_flower_shows_queues(flower: Ask, app: Celery, queue: str) -> None:
    app.send_task(record.name, countdown=600, queue=queue)
    page = flower("/broker")
    assert page is not None and queue in page
    lengths = {each["name"]: each for each in flower("/api/queues/length")["active_queues"]}
    assert lengths[queue]["messages"] >= 1
