"""Tests that workers record each run's outcome, with early and late acknowledgement."""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from billiard.exceptions import WorkerLostError
from celery import Celery, Task
from celery.worker.request import Request

from broker.client import Client, TaskFilter, TaskRun
from broker.protocol import decode_content
from broker.wire.task_ends import EndState
from kombu_transport import task_state
from kombu_transport.worker.recording.records import outcome_of_result, record_run
from tests.support.celery_worker import Worker
from tests.support.cluster import Cluster, eventually
from tests.support.entry_points import entry_points_installed, python_path

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def app(single: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Celery]:
    with (
        entry_points_installed(tmp_path_factory.mktemp("installed")),
        Celery("caller", broker=single.url, set_as_current=False) as app,
    ):
        yield app


@pytest.fixture(scope="module")
def client(single: Cluster) -> Iterator[Client]:
    with Client(single.url) as client:
        yield client


def worker_of(
    cluster: Cluster, folder: Path, queue: str, pool: str, late: bool, name: str = ""
) -> Worker:
    return Worker(
        cluster.url,
        folder,
        name=name or queue,
        queue=queue,
        pool=pool,
        concurrency=1 if pool == "solo" else 2,
        application="tests.kombu_transport.worker.ending_app",
        configuration={"task_acks_late": late, "task_default_queue": queue},
        environment=python_path(folder / "installed"),
    )


def ended(client: Client, queue: str, count: int) -> dict[str, list[TaskRun]]:
    """Wait for `count` runs in a queue, and return them by task id, oldest first."""
    wanted = TaskFilter(queue=queue)
    eventually(lambda: len(list(client.tasks.runs(wanted))) >= count, 30, f"{count} runs")
    found: dict[str, list[TaskRun]] = {}
    for run in reversed(list(client.tasks.runs(wanted, tracebacks=True))):
        found.setdefault(run.task_id, []).append(run)
    return found


@pytest.mark.parametrize(
    ("pool", "late"),
    [("solo", False), ("prefork", True)],
)
def test_every_run_outcome_is_recorded(
    single: Cluster, app: Celery, client: Client, tmp_path: Path, pool: str, late: bool
) -> None:
    queue = f"records-{pool}-{late}"
    expected = {
        "slow": ["success"],
        "fail": ["failure"],
        "odd": ["failure"],
        "api": ["failure"],
        "retry": ["retry", "success"],
        "reject": ["rejected"],
        "requeue": ["retry", "success"] if late else ["rejected"],
        "ignore": ["ignored"],
        "expired": ["revoked"],
        "unknown": ["rejected"],
    }
    if pool == "prefork":
        expected |= {"die": ["crashed", "success"], "hang": ["failure"]}
    options = {
        "slow": {"kwargs": {"card": "4111"}, "kwargsrepr": "{'card': '***'}"},
        "expired": {"expires": 0.001},
        "hang": {"time_limit": 0.5},
    }
    before_ms = time.time() * 1000
    for how in expected:
        name = "unknown.task" if how == "unknown" else "ends"
        app.send_task(name, (how,), task_id=f"{queue} {how}", queue=queue, **options.get(how, {}))
    with worker_of(single, tmp_path, queue, pool, late) as worker:
        worker.wait_ready()
        runs = ended(client, queue, sum(map(len, expected.values())))
        assert worker.stop() == 0
    runs = {id.split()[1]: each for id, each in runs.items()}
    assert {how: sorted(run.state for run in each) for how, each in runs.items()} == expected
    (slow,), (failed,) = runs["slow"], runs["fail"]
    assert (slow.task, slow.worker) == ("ends", f"{queue}@test")
    assert slow.arguments == "('***',) {'card': '***'}" and not slow.can_run_again
    assert before_ms - 1 <= slow.sent_ms <= slow.begun_ms <= slow.ended_ms - 200
    assert 0.2 <= slow.ran_s < 10 and slow.waited_s > 0
    assert (failed.error, failed.message) == ("KeyError", "'currency'")
    assert "raise errors[how]" in failed.traceback
    assert runs["odd"][0].message.startswith("caf\\udce9xxx")
    assert runs["api"][0].error == "ApiError" and runs["api"][0].can_run_again
    retried = next(run for run in runs["retry"] if run.state == "retry")
    assert (retried.error, retried.message) == ("TimeoutError", "***")
    assert (runs["unknown"][0].error, runs["expired"][0].message) == ("NotRegistered", "expired")
    ((_, kept),) = client.tasks.kept(TaskFilter(task_id=failed.task_id))
    assert decode_content(kept.payload).headers["id"] == failed.task_id
    eventually(lambda: client.tasks.gone_workers()[:1], 20, "the worker's goodbye")
    eventually(lambda: client.tasks.gone_workers()[0].worker == f"{queue}@test", 20, "its name")
    assert client.tasks.gone_workers()[0].goodbye


def test_lost_task_records_which_worker_was_killed(
    single: Cluster, app: Celery, client: Client, tmp_path: Path
) -> None:
    queue = "records-killed"
    with worker_of(single, tmp_path, queue, "solo", late=False) as worker:
        worker.wait_ready()
        sent = app.send_task("ends", ("hang",), queue=queue)
        held = lambda: client.browse(queue, state="checked_out").messages  # noqa: E731
        eventually(lambda: any(each.running for each in held()), 20, "a running task")
        worker.kill()
    eventually(lambda: task_state(app, sent.id).state == "LOST", 10, "a lost task")
    assert task_state(app, sent.id).worker == f"{queue}@test"
    (tmp_path / "heir").mkdir()
    with worker_of(single, tmp_path / "heir", queue, "solo", late=False, name="heir"):
        ((run,),) = ended(client, queue, 1).values()
    assert (run.state, run.worker, run.error) == ("lost", f"{queue}@test", "WorkerLostError")
    assert run.can_run_again
    (gone,) = [each for each in client.tasks.gone_workers() if each.worker == f"{queue}@test"]
    assert (gone.goodbye, [each.task_id for each in gone.tasks]) == (False, [sent.id])


def test_run_is_counted_even_if_full_record_cannot_be_built(app: Celery, client: Client) -> None:
    class OwnRequest(Request):
        eta = "tomorrow"

    queue, got = "records-own-request", []
    task = app.task(ended, name="own", shared=False)
    sent = app.send_task(task.name, queue=queue)
    with (
        app.connection() as connection,
        connection.Consumer([app.amqp.queues[queue]], on_message=got.append),
    ):
        connection.drain_events(timeout=10)
        request = OwnRequest(got[0], app=app, task=task)
        request.time_start = time.time()
        record_run(request, EndState.SUCCESS)
        got[0].ack()
    assert ended(client, queue, 1)[sent.id][0].state == "success"


@pytest.mark.parametrize(
    ("state", "result", "outcome"),
    [
        ("SUCCESS", 1, EndState.SUCCESS),
        ("FAILURE", KeyError("a"), EndState.FAILURE),
        ("FAILURE", WorkerLostError("signal 9"), EndState.LOST),
    ],
)
def test_outcome_is_derived_from_result_if_record_was_lost(app, single, state, result, outcome):
    with Celery(backend=single.url, set_as_current=False) as reader:
        reader.backend.store_result(outcome.name, result, state)
        meta = reader.backend.get_task_meta(outcome.name, cache=False)
    assert outcome_of_result(Task, meta) is outcome
    declared = EndState.EXPECTED if outcome is EndState.FAILURE else outcome
    assert outcome_of_result(type("Lenient", (Task,), {"throws": (Exception,)}), meta) is declared
