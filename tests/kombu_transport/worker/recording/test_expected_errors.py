"""Tests that an exception in a task's `throws` is not treated as an incident."""

import json
from collections import Counter

import pytest
from celery import chord

from broker.client import Client, TaskFilter
from broker.wire.queues import FAILED_TASKS
from kombu_transport import task_state
from tests.end_to_end.operations import done, run
from tests.kombu_transport.worker import tickets_app
from tests.support.celery_worker import Worker
from tests.support.cluster import eventually
from tests.support.long_variants import long_cases

pytestmark = pytest.mark.slow

TIMEOUT_S = 30
POOLS = ["prefork", "threads", *long_cases(["solo", "gevent", "eventlet"])]


@pytest.fixture(scope="module", params=POOLS)
def app(request, single, tmp_path_factory):
    pool = request.param
    if pool in ("gevent", "eventlet"):
        pytest.importorskip(pool)
    settings = {"task_default_queue": f"tickets-{pool}", "task_acks_late": pool != "threads"}
    with (
        tickets_app.build_app(single.url) as app,
        Worker(
            single.url,
            tmp_path_factory.mktemp(pool),
            pool=pool,
            concurrency=2,
            queue=f"tickets-{pool}",
            application=tickets_app.__name__,
            configuration=settings,
        ) as worker,
    ):
        app.conf.update(settings)
        worker.wait_ready()
        yield app
        worker.kill()


@pytest.fixture
def client(single):
    with Client(single.url) as client:
        yield client


def final_state(client, task_id):
    def states():
        return [
            e.state for e in client.tasks.runs(TaskFilter(task_id=task_id)) if e.state != "retry"
        ]

    eventually(states, TIMEOUT_S, "the final run")
    (state,) = states()
    return state


@pytest.mark.parametrize(
    ("task", "how", "state"),
    [
        ("reserve", "sold out", "expected"),
        ("pick", "taken", "expected"),
        ("insist", "sold out", "expected"),
        ("reserve", "bug", "failure"),
        ("undeclared", "sold out", "failure"),
    ],
)
def test_only_undeclared_error_is_failure_and_dead_letter(app, client, task, how, state):
    result = app.tasks[task].delay(how)
    assert final_state(client, result.id) == state
    assert result.state == task_state(app, result.id).state == "FAILURE"
    queues = [each.queue for each in client.find_tasks([result.id])[result.id]]
    assert queues == [FAILED_TASKS] * (state == "failure")


def test_expected_error_is_listed_and_retried_only_on_request(app, client, single):
    key = app.conf.task_default_queue
    first, second, bug = ids = [
        app.tasks["reserve"].apply_async([how], headers={"x-key": key}).id
        for how in ("sold out", "sold out", "bug")
    ]
    assert [final_state(client, id) for id in ids] == ["expected", "expected", "failure"]

    def retried(options):
        answer = json.loads(run(single, f"task retry --key {key} {options} --yes --json"))
        return {each["task_id"] for each in answer["tasks"]}

    for state, errors in (("failed", ["KeyError"]), ("expected", ["SoldOut", "SoldOut"])):
        page = done(single.nodes[0], "GET", f"/tasks?key={key}&state={state}")
        assert [each["error"] for each in page["tasks"]] == errors
    assert "SoldOut" not in run(single, f"task failures --key {key}")
    assert "expected errors" in run(single, "task stats")
    shown = run(single, f"task show {first}")
    assert "expected error: declared" in shown and "reserve failed as expected" in shown
    assert "--state expected" in run(single, f"task retry --key {key} --error SoldOut --yes")
    assert retried("") == {bug}
    again = run(single, f"task retry {first}").strip()
    assert final_state(client, again) == "expected"
    assert retried("--state expected") == {second, again}


@pytest.mark.parametrize(("task", "state"), [("reserve", "expected"), ("undeclared", "failure")])
@pytest.mark.parametrize("others", [0, 10])
def test_chord_body_has_state_of_failed_part(app, client, task, state, others):
    confirm = app.tasks["confirm"]
    parts = [app.tasks[task].s("sold out"), *(confirm.s(n) for n in range(others))]
    assert final_state(client, chord(parts, confirm.s(), app=app).delay().id) == state


def test_chain_in_chord_stops_with_expected_error(app, client):
    confirm = app.tasks["confirm"]
    parts = [app.tasks["reserve"].s("sold out") | confirm.s(), confirm.s(1)]
    assert final_state(client, chord(parts, confirm.s(), app=app).delay().id) == "expected"


def test_chunk_fails_because_its_other_items_never_ran(app, client):
    result = app.signature(
        "celery.map", (), {"task": app.tasks["reserve"].s(), "it": ["sold out", "a"]}
    ).delay()
    assert final_state(client, result.id) == "failure"


def test_merged_calls_receive_expected_error(app, client):
    client.pause_queue(app.conf.task_default_queue)
    results = [app.tasks["once"].delay("sold out") for _ in range(3)]
    client.resume_queue(app.conf.task_default_queue)
    for result in results:
        with pytest.raises(tickets_app.SoldOut):
            result.get(TIMEOUT_S)
    assert Counter(final_state(client, each.id) for each in results) == {"expected": 1, "merged": 2}
