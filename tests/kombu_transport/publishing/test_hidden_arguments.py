"""Tests of hidden task arguments and unusual strings, with a real worker."""

import json
import math
import uuid
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
from celery import Celery

from broker.actions.tasks.retry import Again, retry_task
from broker.cli.commands.task_as_text import task_text
from broker.client import Client, TaskFilter, TaskRun
from broker.protocol import Content, decode_content
from broker.tasks.workflow.task_states import show_task
from broker.wire.task_ends import RESULT_KEY
from kombu_transport.message import encode_message
from tests.end_to_end.queries import read
from tests.support.celery_worker import Worker
from tests.support.cluster import Cluster, eventually
from tests.support.entry_points import entry_points_installed, python_path

pytestmark = pytest.mark.slow

SECRET = "4111-secret"
HIDDEN = {"argsrepr": "('***',)", "kwargsrepr": "{'pin': '***'}"}
SHOWN = "('***',) {'pin': '***'}"
ODD = "caf\udce9 \ud83d"


@pytest.fixture(scope="module")
def app(single: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Celery]:
    folder = tmp_path_factory.mktemp("secrets")
    with (
        entry_points_installed(folder / "caller"),
        Celery("caller", broker=single.url, backend=single.url, set_as_current=False) as app,
        Worker(
            single.url,
            folder,
            application="tests.kombu_transport.publishing.secrets_app",
            configuration={"task_acks_late": False, "task_reject_on_worker_lost": False},
            environment=python_path(folder / "installed"),
        ) as worker,
    ):
        worker.wait_ready()
        yield app


@pytest.fixture(scope="module")
def client(single: Cluster) -> Iterator[Client]:
    with Client(single.url) as client:
        yield client


def runs_of(client: Client, id: str, count: int) -> list[TaskRun]:
    """Wait for `count` runs of a task, and return them in the order of their attempts."""

    def find() -> list[TaskRun]:
        runs = list(client.tasks.runs(TaskFilter(task_id=id), tracebacks=True))
        return sorted(runs, key=lambda run: run.retries) if len(runs) >= count else []

    return eventually(find, 60, f"{count} runs of task {id}")


def send_hidden(app: Celery, how: str, **more: object) -> str:
    return str(app.send_task("pay", (how, SECRET), {"pin": SECRET, **more}, **HIDDEN).id)


@pytest.mark.parametrize("how", ["retry", "autoretry", "move", "exhaust"])
def test_retry_keeps_arguments_hidden(
    app: Celery, client: Client, single: Cluster, how: str
) -> None:
    id = send_hidden(app, how)
    runs = runs_of(client, id, 2)
    assert [run.arguments for run in runs] == [SHOWN, SHOWN]
    assert SECRET not in repr(runs)
    assert SECRET not in str(read(single.nodes[0], f"/tasks/{id}/story"))
    assert SECRET not in task_text(show_task(client, id))
    if how == "exhaust":
        assert runs[1].message == f"Can't retry pay[{id}]"


def test_retry_after_worker_loss_keeps_arguments_hidden(app: Celery, client: Client) -> None:
    id = app.send_task("crash", (SECRET,), **HIDDEN).id
    assert [run.arguments for run in runs_of(client, id, 2)] == [SHOWN, SHOWN]


def test_retry_uses_its_own_argsrepr(app: Celery, client: Client) -> None:
    assert runs_of(client, send_hidden(app, "relabel"), 2)[1].arguments == "second {'pin': '***'}"


def test_retry_shows_new_arguments_if_none_were_hidden(app: Celery, client: Client) -> None:
    id = app.send_task("pay", ("move", (1, "a"))).id
    assert runs_of(client, id, 2)[1].arguments == "{'how': 'moved', 'card': [1, 'a']}"


@pytest.mark.parametrize("is_old_result", [False, True])
@pytest.mark.parametrize(("how", "size"), [("succeed", 0), ("fail", 0), ("fail", 70_000)])
def test_rerun_keeps_arguments_hidden(
    app: Celery, client: Client, how: str, size: int, is_old_result: bool
) -> None:
    id = send_hidden(app, how, attachment="x" * size)
    runs_of(client, id, 1)
    if is_old_result:
        store_without_reprs(client, id, id)
    new = retry_task(client, id, Again(), "test")
    assert runs_of(client, new.task_id, 1)[0].arguments == SHOWN


def test_rerun_without_history_keeps_arguments_hidden(app: Celery, client: Client) -> None:
    id, current, old = send_hidden(app, "succeed"), str(uuid.uuid4()), str(uuid.uuid4())
    runs_of(client, id, 1)
    client.results.put(RESULT_KEY + current, client.results.get(RESULT_KEY + id))
    store_without_reprs(client, id, old)
    for copy, shown in ((current, SHOWN), (old, "(...)")):
        new = retry_task(client, copy, Again(), "test")
        assert runs_of(client, new.task_id, 1)[0].arguments == shown


def store_without_reprs(client: Client, id: str, new_id: str) -> None:
    """Store a task's result as an earlier version did."""
    result = json.loads(client.results.get(RESULT_KEY + id))
    del result["argsrepr"], result["kwargsrepr"]
    client.results.put(RESULT_KEY + new_id, json.dumps(result).encode(), unless_final=False)


def test_chord_unlock_does_not_show_chord_body() -> None:
    with Celery(set_as_current=False) as app:
        body = app.signature("pay", (SECRET,), **HIDDEN)
        headers = app.amqp.as_task_v2("id", "celery.chord_unlock", ("g1", body)).headers
    assert SECRET in headers["argsrepr"]
    payload = encode_message(Content({}, headers, b""))[2]
    assert decode_content(payload).headers["argsrepr"] == "('g1', ...)"


def test_url_password_in_error_is_masked(app: Celery, client: Client, single: Cluster) -> None:
    id = app.send_task("pay", ("raise", f"db://app:{SECRET}@host/shop"), **HIDDEN).id
    (run,) = runs_of(client, id, 1)
    assert run.message == "db://app:***@host/shop"
    assert run.traceback.rstrip().endswith(run.message)
    result = read(single.nodes[0], f"/tasks/{id}")["result"]
    assert result["result"]["exc_message"] == [run.message]
    assert result["traceback"].rstrip().endswith(run.message)


@pytest.mark.parametrize("how", ["echo", "raise"])
def test_surrogates_arrive_and_are_shown_escaped(
    app: Celery, client: Client, single: Cluster, how: str
) -> None:
    escaped = "caf\\udce9 \\ud83d"
    sent = app.send_task("pay", (how,), {"card": ODD, "limit": math.inf}, shadow=ODD)
    (run,) = runs_of(client, sent.id, 1)
    assert escaped in run.arguments
    result = read(single.nodes[0], f"/tasks/{sent.id}")["result"]
    assert result["status"] == run.state.upper()
    assert result["result"] == escaped or result["result"]["exc_message"] == [escaped]
    view = show_task(client, sent.id)
    assert escaped in task_text(view)
    assert msgspec.json.encode(view)
    for id in (sent.id, retry_task(client, sent.id, Again(), "test").task_id):
        value: Any = app.AsyncResult(id).get(timeout=60, propagate=False)
        assert (value if how == "echo" else value.args[0]) == ODD
