"""Tests that secret and unkept arguments stay out of the task history, with real workers.

The caller has none of the tasks, so positional secrets are left to the worker.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from celery import Celery, chord

from benchmarks.redis_server import redis_is_installed, redis_server
from broker.actions.tasks.retry import Again, retry_task
from broker.actions.tasks.retry_many import RunAgain
from broker.client import Client, TaskFilter, TaskRun
from broker.errors import ConfigError, PreconditionFailed
from broker.tasks.repair.erase import erase_runs
from kombu_transport.config.options import parse
from tests.end_to_end.queries import raftmq, read
from tests.support.celery_worker import Worker
from tests.support.cluster import Cluster, eventually
from tests.support.entry_points import entry_points_installed, python_path

pytestmark = pytest.mark.slow

SECRET = "hunter2-xyz"


@pytest.fixture(scope="module")
def app(single: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Celery]:
    with (
        entry_points_installed(tmp_path_factory.mktemp("installed")),
        Celery("caller", broker=single.url, backend=single.url, set_as_current=False) as app,
    ):
        yield app


@pytest.fixture(scope="module")
def client(single: Cluster) -> Iterator[Client]:
    with Client(single.url) as client:
        yield client


def worker_of(cluster: Cluster, folder: Path, name: str, pool: str, **settings: Any) -> Worker:
    return Worker(
        cluster.url,
        folder,
        name=name,
        queue=name.rstrip("12"),
        pool=pool,
        application="tests.kombu_transport.worker.private_app",
        configuration={"result_extended": False, **settings},
        environment=python_path(folder / "installed"),
    )


@pytest.fixture(scope="module", params=["prefork", "threads"])
def queue(
    request: pytest.FixtureRequest, single: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[str]:
    pool, folder = request.param, tmp_path_factory.mktemp("worker")
    settings = {"task_acks_late": pool == "prefork", "task_default_queue": pool}
    with worker_of(single, folder, pool, pool, **settings) as worker:
        worker.wait_ready()
        yield pool


def runs_of(client: Client, id: str, count: int = 1) -> list[TaskRun]:
    def find() -> list[TaskRun]:
        runs = list(client.tasks.runs(TaskFilter(task_id=id), tracebacks=True))
        return runs if len(runs) >= count else []

    return eventually(find, 30, f"{count} runs of task {id}")


def assert_absent(cluster: Cluster, client: Client, *ids: str) -> None:
    assert not list(client.tasks.runs(TaskFilter(text=SECRET)))
    assert SECRET not in repr(list(client.tasks.runs(TaskFilter(), tracebacks=True)))
    paths = [f"/tasks/{id}{view}" for id in ids for view in ("", "/story", "/stages")]
    for path in ("/history/failures", "/history/numbers", *paths):
        assert SECRET not in str(read(cluster.nodes[0], path)), path


def test_successful_run_hides_unnamed_secret_and_is_erased_by_it(
    app: Celery, client: Client, single: Cluster, queue: str
) -> None:
    token = f"cx41zq-{uuid4().hex}"
    link = f"https://shop.example/reset/{token}/"
    result = app.send_task("mail", (4711, "ann@example.org"), {"body": link}, queue=queue)
    assert [(run.state, run.arguments, run.message) for run in runs_of(client, result.id, 2)] == [
        ("success", "(4711, '***') {'body': '***'}", ""),
        ("retry", "(4711, '***') {'body': '***'}", "***"),
    ]
    for view in ("", "/story", "/stages"):
        assert token not in str(read(single.nodes[0], f"/tasks/{result.id}{view}"))
    listed = raftmq(single, "task", "list", token, text=True)
    assert result.id in listed and "shop.example" not in listed
    erased = erase_runs(client, TaskFilter(text=token))
    assert (erased.runs, erased.results) == (2, 1)
    assert not list(client.tasks.runs(TaskFilter(task_id=result.id)))


@pytest.mark.parametrize("shape", ["deep", "late", "text", "keyword", "numbers"])
def test_successful_run_is_erased_by_address_that_its_repr_omits(
    app: Celery, client: Client, queue: str, shape: str
) -> None:
    def send(address: str) -> str:
        rows = [{"n": (n,), n: f"user{n}@example.org"} for n in range(300)]
        args, kwargs = {
            "deep": (({"order": {"customer": {"contact": {"email": address}}}},), {}),
            "late": ((rows, address), {}),
            "text": ((f"{'Grüße, René! ' * 1500}Write to {address}.",), {}),
            "keyword": (("x" * 700,), {"token": SECRET, "text": "y " * 300, "to": address}),
            "numbers": ((list(range(2000)), address), {}),
        }[shape]
        return runs_of(client, app.send_task("store", args, kwargs, queue=queue).id)[0].task_id

    address = f"{shape}-{queue}@example.com"
    id, other = send(address), send(f"jo{address}")
    erased = erase_runs(client, TaskFilter(text=address))
    assert (erased.runs, erased.results, erased.remaining.truncated_runs) == (1, 1, {})
    assert not list(client.tasks.runs(TaskFilter(task_id=id))) and runs_of(client, other)


def test_masked_and_hidden_arguments_are_not_hashed_beyond_repr(
    app: Celery, client: Client, queue: str
) -> None:
    deep = {"a": {"b": {"c": {"apiKey": SECRET, "link": f"/{SECRET}", "to": "kim@example.com"}}}}
    masked = app.send_task("login", ("pass", "abc", deep), queue=queue).id
    hidden = app.send_task("store", ("4111-1111",), argsrepr="('41...',)", queue=queue).id
    assert runs_of(client, masked) and runs_of(client, hidden)
    for text in (SECRET, "abc", "4111-1111"):
        found = erase_runs(client, TaskFilter(text=text, queue=queue), dry_run=True)
        assert (found.runs, found.remaining.truncated_runs) == (0, {"store": 1}), text
    assert erase_runs(client, TaskFilter(text="kim@example.com")).runs == 1
    erase_runs(client, TaskFilter(task_id=hidden))


def test_erasure_reports_run_with_arguments_beyond_limit(
    app: Celery, client: Client, single: Cluster, queue: str
) -> None:
    text = f"{'word ' * 8000}lee@example.com"
    ids = [app.send_task("store", (text, to), queue=queue).id for to in ("", "lee@example.com")]
    assert all(runs_of(client, id) for id in ids)
    output = raftmq(single, "task", "erase", "lee@example.com", "--yes", code=1, text=True)
    assert "erased 1 run" in output and "not fully searched: 1 run of 'store'" in output
    assert erase_runs(client, TaskFilter(task_id=ids[0])).runs == 1
    assert not erase_runs(client, TaskFilter(text="lee@example.com")).remaining.truncated_runs


def erase(cluster: Cluster, *words: str, code: int = 0) -> str:
    return raftmq(cluster, "task", "erase", *words, "--yes", code=code, text=True)


def test_erasure_of_run_without_result_is_complete(
    app: Celery, client: Client, single: Cluster, queue: str
) -> None:
    sent = app.send_task("store", ("rita@example.com",), queue=queue, ignore_result=True)
    runs_of(client, sent.id)
    assert erase(single, "rita@example.com").startswith("erased 1 run (1 store)\nto remove")


@pytest.mark.skipif(not redis_is_installed(), reason="needs Redis")
def test_erasure_lists_results_in_another_backend(
    app: Celery, client: Client, single: Cluster, tmp_path: Path
) -> None:
    with (
        redis_server(tmp_path / "data", durable=False) as redis,
        Celery(backend=redis, set_as_current=False) as reader,
        worker_of(single, tmp_path, "redis", "solo", result_backend=redis),
    ):
        stored, ignored = (
            app.send_task("store", ("sam@example.com",), queue="redis", ignore_result=flag).id
            for flag in (False, True)
        )
        assert runs_of(client, stored) and runs_of(client, ignored)
        output = erase(single, "sam@example.com", code=1)
        assert "erased 2 runs" in output and stored in output and ignored not in output
        assert reader.AsyncResult(stored).state == "SUCCESS"
    erase(single, "sam@example.com")


def test_erasure_finds_compressed_result_and_stored_message(
    app: Celery, client: Client, single: Cluster, tmp_path: Path
) -> None:
    with worker_of(single, tmp_path, "zipped", "solo", result_compression="gzip"):
        ids = [app.send_task("look_up", (user,), queue="zipped").id for user in (1, 2)]
        options = {"argsrepr": "(...)", "compression": "zstd", "queue": "zipped"}
        ids.append(
            app.send_task("login", ("fail", "pw", {"to": "user1@example.net"}), **options).id
        )
        assert all(runs_of(client, id) for id in ids)
    assert "erased 1 run (1 login), 2 results\n" in erase(single, "user1@example.net")
    assert [app.AsyncResult(id).state for id in ids] == ["PENDING", "SUCCESS", "PENDING"]


def test_erasure_reports_encrypted_results_until_they_are_gone(
    app: Celery, client: Client, single: Cluster, tmp_path: Path
) -> None:
    settings = {"result_serializer": "sealed", "result_accept_content": ["sealed"]}
    with worker_of(single, tmp_path, "sealed", "solo", **settings):
        ids = [app.send_task("look_up", (user,), queue="sealed").id for user in (3, 4)]
        assert all(runs_of(client, id) for id in ids)
    client.results.delete(f"celery-task-meta-{ids[1]}")  # as if it had expired
    output = erase(single, "user3@example.net", code=1)
    assert "not searched: 1 encrypted or unreadable result of 'look_up'" in output
    assert "1 result" in erase(single, "--task-id", ids[0])
    erase(single, "user3@example.net")


def test_extended_result_does_not_show_hidden_arguments(
    app: Celery, client: Client, single: Cluster, tmp_path: Path
) -> None:
    with worker_of(single, tmp_path, "extended", "solo", result_extended=True):
        result = app.send_task("store", (f"/reset/{SECRET}",), {"to": SECRET}, queue="extended")
        runs_of(client, result.id)
        result.get(timeout=30)
    assert SECRET in str(result.args)
    for view in ("", "/story", "/stages"):
        assert SECRET not in str(read(single.nodes[0], f"/tasks/{result.id}{view}"))
    for options in ((), ("--json",)):
        output = raftmq(single, "task", "show", result.id, *options, text=True)
        assert "'***'" in output and SECRET not in output
    erase_runs(client, TaskFilter(task_id=result.id))


def test_successful_run_shows_shadow_name_and_explicitly_kept_arguments(
    app: Celery, client: Client, queue: str
) -> None:
    named = app.send_task("login", ("pass", ""), shadow="login.eu", queue=queue).id
    kept = app.send_task("public", ("pass",), queue=queue).id
    assert runs_of(client, named)[0].arguments == "('***', '***') [login.eu]"
    assert runs_of(client, kept)[0].arguments == "('pass',)"


def test_removed_task_hides_its_arguments(app: Celery, client: Client) -> None:
    id = app.send_task("mail", (1, "removed@example.org", ""), queue="idle").id
    client.revoke_tasks([id])
    assert runs_of(client, id)[0].arguments == "(1, '***', '***')"
    assert erase_runs(client, TaskFilter(text="removed@example.org")).runs == 1


def test_secret_is_masked_in_retries_and_task_can_be_rerun(
    app: Celery, client: Client, single: Cluster, queue: str
) -> None:
    id = app.send_task("login", ("retry", SECRET), queue=queue).id
    runs = runs_of(client, id, 2)
    shown = [("('retry', '***')", "cannot use ***"), ("('***', '***')", "***")]
    assert [(run.arguments, run.message) for run in runs] == shown
    new_id = retry_task(client, id, Again(), "test").task_id
    assert [(run.arguments, run.message) for run in runs_of(client, new_id, 2)] == shown
    assert SECRET in str(app.AsyncResult(new_id).get(timeout=30, propagate=False))
    assert_absent(single, client, id, new_id)


def test_nested_secret_is_masked_after_task_removes_it(
    app: Celery, client: Client, single: Cluster, queue: str
) -> None:
    id = app.send_task("login", ("pop", "", {"apiKey": SECRET, "max_tokens": 9}), queue=queue).id
    (run,) = runs_of(client, id)
    assert run.arguments == "('pop', '***', {'apiKey': '***', 'max_tokens': 9})"
    assert run.traceback.rstrip().endswith("ValueError: ***")
    assert_absent(single, client, id)


def test_arguments_hidden_by_sender_stay_hidden(app: Celery, client: Client, queue: str) -> None:
    id = app.send_task("login", ("fail", SECRET), argsrepr="hidden", queue=queue).id
    (run,) = runs_of(client, id)
    assert (run.arguments, run.message) == ("hidden", "'***' is wrong")


def test_secret_is_masked_in_chain_and_chord(
    app: Celery, client: Client, single: Cluster, queue: str
) -> None:
    def login(*args: str) -> Any:
        return app.signature("login", args, queue=queue)

    last = (login("pass", SECRET) | login(SECRET) | login(SECRET)).delay()
    assert runs_of(client, last.parent.id)[0].arguments == "('fail', '***')"
    body = chord([login("fail", SECRET), login("pass", SECRET)], login(SECRET), app=app).delay()
    assert runs_of(client, body.id)[0].message.endswith("raised ValueError")
    for result in (last, body):
        result.get(timeout=30, propagate=False)
    runs_of(client, body.parent[0].id)
    assert_absent(single, client, last.id, last.parent.id, last.parent.parent.id, body.id)


def test_unkept_task_has_no_arguments_and_cannot_be_retried(
    app: Celery, client: Client, single: Cluster, queue: str
) -> None:
    id = app.send_task("private", ("fail", SECRET), shadow=SECRET, queue=queue).id
    (run,) = runs_of(client, id)
    assert (run.arguments, run.error, run.message) == ("(not kept)", "ValueError", "")
    assert run.traceback.endswith("raise ValueError(record)\nValueError\n")
    assert not run.can_run_again
    passed = app.send_task("private", ("pass", SECRET), queue=queue).id
    steps = app.signature("login", ("fail", "abcd"), queue=queue) | app.signature(
        "private", (SECRET,)
    )
    before = steps.delay().parent.id
    for each in (id, passed, before):
        assert not runs_of(client, each)[0].can_run_again
        with pytest.raises(PreconditionFailed, match="keep_arguments=False"):
            retry_task(client, each, Again(), "test")
    plan = RunAgain(task="private", queue=queue).plan(client)
    assert "1 whose arguments were not kept (keep_arguments=False)" in str(plan)
    assert_absent(single, client, id, passed)
    one = raftmq(single, "task", "retry", id, code=1, text=True)
    assert "keep_arguments=False" in one and "send it again from the application" in one
    bulk = raftmq(
        single, "task", "retry", "--task", "private", "--queue", queue, "--yes", code=1, text=True
    )
    assert "1 whose arguments were not kept (keep_arguments=False)" in bulk


def test_other_worker_masks_lost_task(
    app: Celery, client: Client, single: Cluster, tmp_path: Path
) -> None:
    options = {"session_grace": 0.5}
    early = {"task_acks_late": False, "task_reject_on_worker_lost": False}
    with worker_of(
        single, tmp_path, "lost1", "solo", broker_transport_options=options, **early
    ) as first:
        id = app.send_task("login", ("die", SECRET), queue="lost").id
        eventually(lambda: first.process and first.process.poll() is not None, 30, "the crash")
    with worker_of(single, tmp_path, "lost2", "solo", **early):
        (run,) = runs_of(client, id)
    assert (run.state, run.arguments) == ("lost", "('die', '***')")
    assert_absent(single, client, id)


def test_task_overrides_application_option(
    app: Celery, client: Client, single: Cluster, tmp_path: Path
) -> None:
    options = {"keep_arguments": False, "unknown_task_wait": 0}
    with worker_of(single, tmp_path, "strict", "solo", broker_transport_options=options):
        kept = app.send_task("public", ("visible",), queue="strict").id
        others = [app.send_task(name, (SECRET, ""), queue="strict").id for name in ("login", "no")]
        (run,) = runs_of(client, kept)
        assert (run.arguments, run.message, run.can_run_again) == ("('visible',)", "visible", True)
        assert [runs_of(client, id)[0].arguments for id in others] == ["(not kept)"] * 2


def test_sender_masks_tasks_that_never_reach_worker(
    app: Celery, client: Client, single: Cluster
) -> None:
    with Celery(broker=single.url, set_as_current=False) as sender:
        sender.conf.broker_transport_options = {"secret_names": ["iban", "pins"]}
        sender.conf.broker_transport_options["keep_arguments"] = True

        def pay(token: str, iban: str, *pins: int, link: str = "") -> None:
            pass

        link = f"/pay/{SECRET}"
        tasks = (
            sender.task(pay, shared=False),
            sender.task(pay, name="b", keep_arguments=False, shared=False),
        )
        ids = [
            task.apply_async(("t", SECRET, 1, 2), {"link": link}, queue="idle").id for task in tasks
        ]
        client.revoke_tasks(ids)
        assert [runs_of(client, id)[0].arguments for id in ids] == [
            "('t', '***', '***', '***') {'link': '/pay/***'}",
            "(not kept)",
        ]
        with pytest.raises(ConfigError, match="keep_arguments must be True or False, not 'no'"):
            sender.task(pay, name="c", keep_arguments="no", shared=False).delay("t", "i")


def test_other_broker_keeps_celery_message(app: Celery) -> None:
    call = "id", "login", ({"password": SECRET},), {"token": SECRET}
    assert SECRET not in str(app.amqp.as_task_v2(*call).headers)
    with Celery(broker="memory://", set_as_current=False) as other:
        other.conf.broker_transport_options = {"keep_arguments": False}
        original = type(other.amqp).as_task_v2.__wrapped__(other.amqp, *call)
        assert other.amqp.as_task_v2(*call) == original
        other.send_task(*call[1:], queue="unmasked")
        with other.connection() as connection, connection.SimpleQueue("unmasked") as received:
            message = received.get(timeout=5)
            message.ack()
    assert message.headers["argsrepr"] == repr(call[2])
    assert message.headers["kwargsrepr"] == repr(call[3])
    assert message.payload[:2] == [list(call[2]), call[3]]


@pytest.mark.parametrize("names", ["password", [1], ["_"]])
def test_invalid_secret_names_are_rejected(names: object) -> None:
    with pytest.raises(ConfigError, match=r"secret_names.*(list of strings|no letters)"):
        parse({"secret_names": names})
