"""Checks of Django's task backend contract, with a real node and real workers."""

import asyncio
import subprocess
import sys
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from billiard.exceptions import WorkerLostError
from celery.exceptions import TaskRevokedError

from broker.actions.tasks.pauses import DiscardTask, ListPausedTasks
from broker.client import Client, TaskFilter
from broker.testing.celery_worker import use_test_broker
from kombu_transport.django_support import task_records
from kombu_transport.django_support.source import source_version
from kombu_transport.django_tasks import (
    RUN,
    TaskResultDoesNotExist,
    TaskResultStatus,
    broker_priority,
    task_enqueued,
    task_finished,
    task_started,
)
from kombu_transport.worker.deploys.signatures import code_version
from tests.kombu_transport.django_project import jobs
from tests.kombu_transport.django_project.celery_app import app
from tests.kombu_transport.lifecycle.support import lose_next_task
from tests.support.celery_app import URL
from tests.support.cluster import eventually

SOON_S = 30.0


@pytest.fixture
def worker(raftmq_worker: Callable[..., Any]) -> None:
    raftmq_worker(app, queues=["celery", "mail"])


@pytest.fixture
def no_worker(raftmq_url: str) -> Iterator[None]:
    """Connect the application to a broker without starting a worker."""
    with use_test_broker(app, raftmq_url):
        yield


@pytest.fixture
def configure() -> Iterator[Callable[..., None]]:
    """A function that overrides Celery settings for one test. Call it before connecting."""
    before = dict(app.conf.changes)
    yield app.conf.update
    app.conf.changes.clear()
    app.conf.changes.update(before)


def ended(result: Any) -> Any:
    """Wait until the task has finished, and return its refreshed result."""

    def refreshed() -> bool:
        result.refresh()
        return bool(result.is_finished)

    eventually(refreshed, SOON_S, "the task ends")
    return result


def test_successful_task_stores_return_value(worker: None) -> None:
    result = jobs.add.enqueue(2, y=3)
    assert (result.args, result.kwargs, result.backend) == ([2], {"y": 3}, "default")
    ended(result)
    assert (result.status, result.return_value) == (TaskResultStatus.SUCCESSFUL, 5)
    assert result.enqueued_at <= result.started_at <= result.finished_at
    assert (result.attempts, result.errors) == (1, [])
    found = jobs.add.get_result(result.id)
    assert (found.return_value, found.task, found.args) == (5, jobs.add, [2])
    assert "kombu_transport.outbox" not in sys.modules


def test_calls_from_another_release_wait_under_their_function_names(
    configure: Callable[..., None],
    raftmq_worker: Callable[..., Any],
    raftmq_url: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    configure(broker_transport_options={"unknown_task_wait": timedelta(hours=1)})
    raftmq_worker(app)
    jobs.add.enqueue(1, 2, z=3)
    with monkeypatch.context() as patch:
        patch.setattr(jobs.length.func, "__qualname__", "added")
        jobs.length.enqueue("a")
    assert ended(jobs.add.enqueue(1, 2)).return_value == 3
    assert app.control.inspect(limit=1, timeout=SOON_S).stats()  # it includes the timedelta
    added = f"{jobs.__name__}.added"
    with Client(raftmq_url) as client:

        def waiting() -> set[tuple[str, str]]:
            return {(each.task, each.state) for each in ListPausedTasks().act(client)}

        expected = {(jobs.add.module_path, "arguments"), (added, "unregistered")}
        eventually(lambda: waiting() == expected, SOON_S, "both calls are set aside")
        for name in ("add", "added"):
            assert DiscardTask(name=name).act(client).calls == 1


def test_code_version_follows_source_of_project(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.modules["tests"], "__path__", [str(tmp_path)])

    def version_with(file: str, text: str) -> int:
        (tmp_path / file).write_text(text)
        source_version.cache_clear()
        vars(app.tasks[RUN]).pop("_raftmq_call_check", None)
        return code_version(app)

    old = version_with("jobs.py", "def pay(order): ...")
    assert version_with("local_settings.py", "HOST = 'a'") == old
    assert version_with("jobs.py", "def pay(order, currency): ...") != old


def test_failed_task_stores_error(worker: None) -> None:
    result = ended(jobs.order.enqueue("tea"))
    assert result.status == TaskResultStatus.FAILED
    (error,) = result.errors
    assert error.exception_class is jobs.OutOfStock
    assert "OutOfStock: ('tea', 0)" in error.traceback
    with pytest.raises(ValueError, match="Task failed"):
        print(result.return_value)


def test_arguments_and_return_value_must_be_json_serializable(worker: None) -> None:
    (error,) = ended(jobs.give_back_a_set.enqueue()).errors
    assert error.exception_class is TypeError
    with pytest.raises(TypeError):
        jobs.note.enqueue({1, 2})


def test_task_in_named_queue_receives_context(worker: None) -> None:
    result = ended(jobs.describe.enqueue(to="you"))
    expected = {"to": "you", "id": result.id, "status": "RUNNING", "attempt": 1}
    assert result.return_value == expected


def test_async_api_runs_async_task(worker: None) -> None:
    async def call() -> Any:
        result = await jobs.add_later.aenqueue(1, 2)
        while not result.is_finished:
            await asyncio.sleep(0.01)
            await result.arefresh()
        return (await jobs.add_later.aget_result(result.id)).return_value

    assert asyncio.run(asyncio.wait_for(call(), SOON_S)) == 3


def test_run_after_delays_task(worker: None) -> None:
    due = datetime.now(UTC) + timedelta(seconds=1)
    result = ended(jobs.add.using(run_after=due).enqueue(1, 1))
    assert due <= result.started_at
    assert result.task.run_after == due


def test_queued_task_is_ready_and_keeps_priority_and_queue(
    no_worker: None, raftmq_url: str
) -> None:
    result = jobs.add.using(priority=-5, queue_name="mail").enqueue(1, 1)
    found = jobs.add.get_result(result.id)
    assert (found.status, found.started_at, found.attempts) == (TaskResultStatus.READY, None, 0)
    assert (found.task.priority, found.task.queue_name) == (-5, "mail")
    with pytest.raises(ValueError, match="not finished"):
        print(found.return_value)
    with Client(raftmq_url) as client:
        (message,) = client.browse("mail", "ready", None, 10).messages
    assert (message.task_id, message.priority) == (result.id, 3)


def test_higher_priority_tasks_run_first(
    no_worker: None, raftmq_url: str, raftmq_worker: Callable[..., Any]
) -> None:
    jobs.ran.clear()
    wanted = {"later": -50, "normal": 0, "soon": 1, "now": 100}
    results = [jobs.note.using(priority=rank).enqueue(word) for word, rank in wanted.items()]
    raftmq_worker(app)
    for result in results:
        ended(result)
    assert jobs.ran == ["now", "soon", "normal", "later"]


def test_priority_mapping_preserves_order() -> None:
    levels = [broker_priority(priority) for priority in range(-100, 101)]
    assert levels == sorted(levels)
    assert (levels[0], levels[99], levels[100], levels[101], levels[-1]) == (0, 3, 4, 5, 9)


def test_get_result_of_unknown_id_raises_does_not_exist(no_worker: None) -> None:
    for id in ("unknown", "", "x" * 2000, "\udc80", "\0", None, 5):
        with pytest.raises(TaskResultDoesNotExist):
            jobs.add.get_result(id)


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"result_serializer": "pickle", "task_serializer": "pickle", "accept_content": ["pickle"]},
        {"task_ignore_result": True, "result_extended": True, "result_expires": None},
        {"task_always_eager": True},
    ],
    ids=["default", "pickle", "ignore_result", "eager"],
)
def test_task_results_are_unaffected_by_celery_settings(
    settings: dict[str, Any],
    configure: Callable[..., None],
    raftmq_worker: Callable[..., Any],
) -> None:
    configure(settings)
    raftmq_worker(app)
    configure(settings)  # the fixture turns eager mode off
    large = "x" * 2_000_000
    assert ended(jobs.length.enqueue(large, more=large)).return_value == 4_000_000
    odd = ended(jobs.length.enqueue("caf\udce9"))
    assert (odd.args, odd.return_value) == (["caf\udce9"], 4)
    for kind in (jobs.OutOfStock, jobs.Declined, jobs.UnknownCard):
        (error,) = ended(jobs.pay.enqueue(kind.__name__)).errors
        assert error.exception_class is kind
        assert kind.__name__ in error.traceback


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_failure_stored_by_celery_keeps_exception_class(
    serializer: str, configure: Callable[..., None], raftmq_url: str
) -> None:
    configure(result_serializer=serializer, accept_content=["json", "pickle"])
    with use_test_broker(app, raftmq_url):
        for error in (WorkerLostError("killed"), jobs.Declined("visa", 51)):
            result = jobs.add.enqueue(1, 1)
            app.backend.mark_as_failure(result.id, error)
            result.refresh()
            assert [each.exception_class for each in result.errors] == [type(error)]


def test_eager_task_is_finished_when_enqueue_returns(
    configure: Callable[..., None], no_worker: None
) -> None:
    configure(task_always_eager=True)
    seen: list[Any] = []

    def receive(signal: Any, **_: Any) -> None:
        seen.append(signal)

    signals = [task_enqueued, task_started, task_finished]
    for signal in signals:
        signal.connect(receive)
    assert jobs.add.enqueue(2, 3).return_value == 5
    assert seen == signals


def test_task_record_is_kept_beyond_result_expires_while_task_is_unfinished(
    configure: Callable[..., None],
    raftmq_worker: Callable[..., Any],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def has_expired(result: Any) -> bool:
        return app.backend.get(task_records.KEY + result.id) is None

    configure(result_expires=1)
    raftmq_worker(app, queues=["celery"])
    backlog = jobs.add.using(queue_name="mail").enqueue(1, 1)
    finished = [jobs.add.enqueue(1, 1), jobs.order.enqueue("tea")]
    eventually(lambda: all(map(has_expired, finished)), SOON_S, "finished tasks expire")
    monkeypatch.setattr(task_records, "UNFINISHED_S", 0.0)
    later = jobs.add.using(run_after=datetime.now(UTC) + timedelta(days=400)).enqueue(1, 1)
    abandoned = jobs.add.using(queue_name="mail").enqueue(1, 1)
    eventually(lambda: has_expired(abandoned), SOON_S, "a task that never runs expires")
    for result in (backlog, later):
        assert jobs.add.get_result(result.id).status == TaskResultStatus.READY


def test_enqueued_started_and_finished_signals_are_sent(worker: None) -> None:
    seen: list[tuple[str, str]] = []

    def hear(signal: Any, task_result: Any, **_: Any) -> None:
        seen.append((names[signal], str(task_result.status)))

    names = {task_enqueued: "enqueued", task_started: "started", task_finished: "finished"}
    for signal in names:
        signal.connect(hear)
    ended(jobs.add.enqueue(1, 1))
    eventually(lambda: len(seen) == 3, SOON_S, "three signals")
    # The worker may start the task before the client receives the publish confirmation.
    assert sorted(seen) == [
        ("enqueued", "READY"),
        ("finished", "SUCCESSFUL"),
        ("started", "RUNNING"),
    ]


def test_task_finished_is_sent_for_lost_and_purged_tasks(
    no_worker: None, raftmq_url: str, raftmq_worker: Callable[..., Any]
) -> None:
    seen = {}

    def receive(task_result: Any, **_: Any) -> None:
        seen[task_result.id] = (task_result.status, task_result.errors[0].exception_class)

    task_finished.connect(receive)
    purged = jobs.add.enqueue(1, 1)
    app.control.purge()
    lost = jobs.add.enqueue(1, 1)
    lose_next_task(raftmq_url)
    raftmq_worker(app)
    eventually(lambda: len(seen) == 2, SOON_S, "both signals")
    failed = TaskResultStatus.FAILED
    assert seen == {purged.id: (failed, TaskRevokedError), lost.id: (failed, WorkerLostError)}


def test_standard_celery_worker_runs_django_tasks(
    no_worker: None, raftmq_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker imports only the Celery application, and loads Django tasks on demand."""
    monkeypatch.setenv(URL, raftmq_url)
    command = ["-m", "celery", "-A", "tests.kombu_transport.django_project.celery_app", "worker"]
    process = subprocess.Popen([sys.executable, *command, "--concurrency", "1"])
    try:
        assert ended(jobs.add.enqueue(4, 5)).return_value == 9
    finally:
        process.terminate()
        process.wait(SOON_S)


def test_history_hides_secret_and_unkept_arguments(worker: None, raftmq_url: str) -> None:
    results = jobs.sign_in.enqueue("ann", "hunter2"), jobs.diagnose.enqueue("Ann")
    with Client(raftmq_url) as client:

        def shown(id: str) -> list[tuple[str, str]]:
            runs = client.tasks.runs(TaskFilter(task_id=id))
            return [(run.arguments, run.message) for run in runs]

        eventually(lambda: all(shown(each.id) for each in results), SOON_S, "both runs")
        assert shown(results[0].id) == [("('ann', '***')", "*** is wrong")]
        assert shown(results[1].id) == [("(not kept)", "")]
