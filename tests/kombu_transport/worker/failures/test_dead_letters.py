"""Tests that workers dead-letter a task after its final failure, and only then."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from celery import Celery, chord, states
from celery.exceptions import ChordError
from kombu.pools import reset

from broker.client import Client, MessageView
from broker.errors import ConfigError, NotFound
from broker.health import run_health_checks
from broker.tasks.selection import redrive
from broker.wire.queues import FAILED_TASKS
from kombu_transport import safe_defaults
from kombu_transport.worker.bootsteps.keep_failed import KeepFailedTasks
from tests.kombu_transport.worker import failing_app as tasks
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import Cluster, eventually

SOON_S = 30.0
slow = pytest.mark.slow


@pytest.fixture(scope="module")
def worker(single: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Worker]:
    app = tasks.app
    app.conf.update(broker_url=single.url, result_backend=single.url)
    folder = tmp_path_factory.mktemp("worker")
    name = "tests.kombu_transport.worker.failing_app"
    with Worker(single.url, folder, application=name, concurrency=2) as worker:
        worker.wait_ready()
        yield worker
    reset()


@pytest.fixture
def client(single: Cluster, worker: Worker) -> Iterator[Client]:
    with Client(single.url) as client:
        yield client
        if letters(client):
            client.purge_queue(FAILED_TASKS)


def letters(client: Client) -> list[MessageView]:
    try:
        return list(client.browse(FAILED_TASKS, "ready", None, 100).messages)
    except NotFound:
        return []


def letter(client: Client) -> MessageView:
    """Wait for exactly one dead letter and return it."""
    eventually(lambda: letters(client), SOON_S, "a dead letter")
    (found,) = letters(client)
    return found


def wait_for_success(task_id: str) -> None:
    def succeeded() -> bool:
        # Use a new AsyncResult each time, because it caches a final state.
        return tasks.app.AsyncResult(task_id).state == states.SUCCESS

    eventually(succeeded, SOON_S, "it succeeds")


@slow
def test_failed_task_is_dead_lettered_and_can_be_redriven(client: Client, tmp_path: Path) -> None:
    repaired, noted = tmp_path / "repaired", tmp_path / "noted"
    result = tasks.fail.apply_async([str(repaired)], link_error=tasks.note.s(str(noted)))
    with pytest.raises(ValueError, match="not repaired"):
        result.get(timeout=SOON_S)
    kept = letter(client)
    assert (kept.task, kept.task_id) == ("tests.kombu_transport.worker.failing_app.fail", result.id)
    assert kept.deaths[0]["queue"] == "celery"
    eventually(lambda: lines_of(noted) == [[result.id]], SOON_S, "the callback")

    redrive(client, FAILED_TASKS)([kept])  # fails again
    eventually(lambda: [each.deaths[0]["count"] for each in letters(client)] == [2], SOON_S, "two")
    repaired.touch()
    redrive(client, FAILED_TASKS)(letters(client))
    wait_for_success(result.id)
    assert letters(client) == []


@slow
@pytest.mark.parametrize("name", ["fail_early", "fail_without_result", "take_too_long", "die"])
def test_every_kind_of_failure_is_dead_lettered(client: Client, name: str) -> None:
    result = getattr(tasks, name).delay()
    assert letter(client).task_id == result.id


@slow
def test_task_is_dead_lettered_only_after_last_retry(client: Client, tmp_path: Path) -> None:
    path = tmp_path / "attempts"
    with pytest.raises(KeyError):
        tasks.fail_each_time.delay(str(path)).get(timeout=SOON_S)
    assert lines_of(path) == [["0"], ["1"], ["2"]]
    assert letter(client).headers["retries"] == 0  # the retry count is reset


@slow
def test_task_requeued_after_time_limit_is_not_dead_lettered(
    client: Client, tmp_path: Path
) -> None:
    wait_for_success(tasks.time_out_once.delay(str(tmp_path / "started")).id)
    assert letters(client) == []


@slow
def test_successful_task_is_not_dead_lettered(client: Client) -> None:
    assert tasks.succeed_later.delay().get(timeout=SOON_S) == 1
    assert tasks.total.delay([1, 2]).get(timeout=SOON_S) == 3
    assert letters(client) == []


@slow
def test_redriving_failed_part_completes_its_chord(client: Client, tmp_path: Path) -> None:
    repaired = tmp_path / "repaired"
    result = chord([tasks.total.s([1]), tasks.fail.s(str(repaired))])(tasks.echo.s())
    with pytest.raises((ChordError, ValueError)):
        result.get(timeout=SOON_S)
    kept = letter(client)
    repaired.touch()
    redrive(client, FAILED_TASKS)([kept])
    wait_for_success(result.id)
    assert tasks.app.AsyncResult(result.id).result == [1, "repaired"]
    assert letters(client) == []


@slow
def test_cluster_counts_failed_tasks_as_dead_letters(single: Cluster, client: Client) -> None:
    tasks.fail_early.delay()
    letter(client)
    groups = json.loads(single.nodes[0].http("/dead")[1])["groups"]
    assert [group["count"] for group in groups] == [1]
    status = single.status("n1")
    assert FAILED_TASKS not in str(run_health_checks(status, {}))


@slow
def test_task_of_killed_worker_is_dead_lettered(
    single: Cluster, client: Client, tmp_path: Path
) -> None:
    path, queue, name = tmp_path / "lines", "kept-lost", "tests.kombu_transport.worker.failing_app"
    with Worker(single.url, tmp_path, name="dies", application=name, queue=queue) as dies:
        dies.wait_ready()
        result = tasks.wait.apply_async((str(path),), queue=queue)
        eventually(lambda: running(client, queue), SOON_S, "a running task")
        dies.kill()
    with Worker(single.url, tmp_path, name="heir", application=name, queue=queue) as heir:
        heir.wait_ready()
        assert letter(client).task_id == result.id


@slow
def test_redriven_task_is_dead_lettered_again_if_worker_is_killed(
    single: Cluster, client: Client, tmp_path: Path
) -> None:
    path, queue, name = tmp_path / "lines", "kept-again", "tests.kombu_transport.worker.failing_app"
    with Worker(single.url, tmp_path, name="dies", application=name, queue=queue) as dies:
        dies.wait_ready()
        result = tasks.fail_then_wait.apply_async((str(path),), queue=queue)
        redrive(client, FAILED_TASKS)([letter(client)])
        # The first run may still be unacknowledged, but its message was never dead-lettered.
        eventually(lambda: any(m.deaths for m in running(client, queue)), SOON_S, "the next run")
        dies.kill()
    with Worker(single.url, tmp_path, name="heir", application=name, queue=queue) as heir:
        heir.wait_ready()
        kept = letter(client)
        assert (kept.task_id, kept.deaths[0]["count"]) == (result.id, 2)


def running(client: Client, queue: str) -> list[MessageView]:
    try:
        return [each for each in client.browse(queue, "checked_out").messages if each.running]
    except NotFound:
        return []


def test_worker_may_not_consume_failed_tasks_queue() -> None:
    app = Celery("tests", broker="memory://", set_as_current=False)
    safe_defaults(app, keep_failed=True)
    app.amqp.queues.select(FAILED_TASKS)
    with pytest.raises(ConfigError, match="redrive"):
        KeepFailedTasks(type("Consumer", (), {"app": app}))


def test_dead_lettering_is_off_by_default() -> None:
    app = Celery("tests", broker="memory://", set_as_current=False)
    safe_defaults(app)
    assert KeepFailedTasks not in app.steps["consumer"]
