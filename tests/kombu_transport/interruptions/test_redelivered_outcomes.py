"""Tests that a task that is redelivered after a crash keeps the outcome of its first run."""

from collections import Counter
from contextlib import suppress
from functools import partial

import psutil
import pytest
from billiard.exceptions import WorkerLostError
from celery import chord
from celery.app.task import Context
from celery.exceptions import TimeLimitExceeded
from kombu import Connection

from broker.client import TaskFilter
from broker.errors import NotFound
from broker.tasks.selection import redrive
from broker.wire.results import PutResult
from kombu_transport.message import QUEUE_PROPERTY as QUEUE
from kombu_transport.message import RUN_PROPERTY as RUN
from kombu_transport.worker.outcome.claims import decide
from tests.kombu_transport.interruptions.app import LARGE_BYTES, no_scope
from tests.kombu_transport.interruptions.crashes import (
    FAST,
    SHORT,
    crash,
    run_through_crash,
    wait_until_idle,
)
from tests.kombu_transport.interruptions.site import WAIT_S, call
from tests.kombu_transport.lifecycle.support import history_of
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow


def order(app, *outcomes, task="charge", **options):
    first = call(app, task, "x", *outcomes).on_error(call(app, "undo", "x"))
    return first.set(queue="first", **options) | app.signature("after")


@pytest.mark.parametrize(
    ("victim", "moment", "results"),
    [("process", "after", "raftmq"), ("worker", "before", "redis")],
    indirect=["results"],
)
def test_success_is_completed_instead_of_running_again(site, victim, moment, results):
    crash(site, moment, "after", victim)
    workflow = order(site.start().producer(), "return", "raise")
    result = run_through_crash(site, workflow, victim)
    assert site.runs() == Counter(["x", "after-x"])
    assert (result.parent.get(timeout=WAIT_S), result.get(timeout=WAIT_S)) == ("x", "after-x")
    assert (
        history_of(site.client, result.parent.id, 2 if victim == "process" else 1)[-1] == "success"
    )


@pytest.mark.parametrize(
    ("task", "victim", "moment", "results"),
    [
        ("charge", "process", "after", "raftmq"),
        ("charge", "worker", "before", "redis"),
        ("guarded charge", "process", "after", "raftmq"),  # raises in `before_start`
        ("then", "process", "before", "raftmq"),  # acknowledged early
    ],
    indirect=["results"],
)
def test_failure_is_completed_instead_of_running_again(site, task, victim, moment, results):
    crash(site, moment, "undo", victim)
    arguments = {"charge": ("raise", "return"), "then": ("", "raise")}.get(task, ("refuse", ""))
    workflow = order(site.start().producer(), *arguments, task=task)
    result = run_through_crash(site, workflow, victim)
    assert site.runs() == Counter(["x", "undo-x"])
    assert (repr(result.parent.result), result.state) == ("ValueError('x')", "FAILURE")
    runs = 2 if task != "then" and victim == "process" else 1
    assert history_of(site.client, result.parent.id, runs)[-1] == "failure"


@pytest.mark.parametrize(
    ("task", "victim"),
    [("early charge", "process"), ("charge", "process"), ("charge or drop", "worker")],
)
def test_stored_failure_of_a_last_step_is_final(site, task, victim):
    app = site.start().producer()
    site.client.set_policy("parking", "^first$", {"dead-letter-exchange": "none"})
    crash(site, "after", "undo", victim)
    last = call(app, task, "x", "raise", "return").on_error(call(app, "undo", "x"))
    result = run_through_crash(site, last.set(queue="first"), victim)
    assert site.runs() == Counter(["x", "undo-x"])
    assert repr(result.result) == "ValueError('x')"
    run = site.client.tasks.history(TaskFilter(task_id=result.id)).runs[0]
    assert (run.state, run.error) == ("failure", "ValueError")
    assert len(site.client.browse("first", "parked").messages) == (task == "charge or drop")


def test_failure_to_enter_scope_is_completed(site):
    crash(site, "after", "undo", "process")
    result = run_through_crash(
        site,
        order(site.start().producer(), "return", "return"),
        "process",
        raftmq_scope=f"{no_scope.__module__}:no_scope",
        raftmq_scope_context=f"{no_scope.__module__}:refuse_first_scope",
    )
    assert site.runs() == Counter(["x", "undo-x"])
    assert repr(result.parent.result) == "LookupError('x')"


@pytest.mark.parametrize("obstacle", ["before_start", "purge", "exit"])
def test_success_is_completed_although_redelivery_cannot_start(site, obstacle):
    app = site.start().producer()
    if obstacle == "purge":
        crash(site, "after", "after", "worker")
        site.worker(options=SHORT, queue="first")
        result = order(app, "return").delay()
        eventually(lambda: site.runs() and site.cluster.queue("first").ready, WAIT_S, "requeue")
        site.client.purge_queue("first")
        site.worker("w2", pool="solo", queue="first,celery")
        wait_until_idle(site)
    else:
        victim = "exit" if obstacle == "exit" else "process"
        crash(site, "after", "after", victim)
        result = run_through_crash(site, order(app, "return", task="guarded charge"), victim)
    assert site.runs() == Counter(["x", "after-x"])
    assert result.parent.state == "SUCCESS"


@pytest.mark.parametrize("results", ["redis"], indirect=True)
def test_stored_success_is_counted_in_its_chord(site, results):
    app = site.start().producer()
    crash(site, "before", "size", "worker")
    body = app.signature("size").on_error(call(app, "undo", "x"))
    workflow = chord([call(app, "charge", "x", "return").set(queue="first")], body, app=app)
    run_through_crash(site, workflow, "worker")
    assert site.runs() == Counter(["x", "size-1"])


@pytest.mark.parametrize("results", ["redis"], indirect=True)
def test_stored_success_does_not_send_linked_workflow_again(site, results):
    app = site.start().producer()
    crash(site, "before", "size", "worker")
    part = call(app, "charge", "x", "return").set(queue="first")
    part.link(call(app, "early", "a") | call(app, "early", "b"))
    body = app.signature("size").on_error(call(app, "undo", "x"))
    run_through_crash(site, chord([part], body, app=app), "worker")
    assert site.runs() == Counter(["x", "a", "b", "size-1"])


def test_requeued_time_limit_calls_no_errback(site):
    app = site.start().producer()
    site.worker(queue="first,celery")
    order(app, "hang", "return", task="charge or drop", time_limit=3).delay()
    site.wait_for("after-x")
    wait_until_idle(site)
    assert site.runs() == Counter(["x", "hanging", "x", "after-x"])


@pytest.mark.parametrize("results", ["raftmq", "redis"], indirect=True)
def test_requeued_time_limit_keeps_claimed_success(site, results):
    app = site.start().producer()
    site.worker(queue="first,celery")
    site.release("hang-before-after")
    result = order(app, "return", "raise", task="charge or drop", time_limit=3).delay()
    assert result.get(timeout=WAIT_S) == "after-x"
    wait_until_idle(site)
    assert site.runs() == Counter(["x", "hanging", "after-x"])
    assert result.parent.state == "SUCCESS"


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_requeued_time_limit_stores_no_failure_of_chord_part(site, pool):
    app = site.start().producer()
    site.worker(pool=pool)
    part = call(app, "charge or drop", "x", "hang", "return").set(time_limit=3)
    result = chord([part], app.signature("size"), app=app).delay()
    assert result.parent.results[0].get(timeout=WAIT_S) == "x"
    assert result.get(timeout=WAIT_S) == "size-1"


@pytest.mark.parametrize("outcome", ["reject", "hang"])
def test_failure_that_main_process_reported_is_completed(site, outcome):
    crash(site, "after", "undo", "worker")
    limit = {"time_limit": 3} if outcome == "hang" else {}
    workflow = order(site.start().producer(), outcome, "return", **limit)
    result = run_through_crash(site, workflow, "worker")
    assert site.runs() - Counter(["hanging"]) == Counter(["x", "undo-x"])
    assert result.parent.failed()
    assert isinstance(result.parent.result, TimeLimitExceeded) == (outcome == "hang")


@pytest.mark.parametrize("second", ["large", "raise"])
def test_success_without_its_value_runs_again_but_calls_no_errback(site, second):
    app = site.start(settings={"RAFTMQ_BODY_BYTES_MAX": str(LARGE_BYTES // 2)}).producer()
    crash(site, "before", "size", "process")
    first = call(app, "charge", "x", "large", second).on_error(call(app, "early", "undo"))
    first.set(queue="first", ignore_result=True)
    result = run_through_crash(site, first | app.signature("size", compression="gzip"), "process")
    if second == "large":
        assert site.runs() == Counter(["x", "x", f"size-{LARGE_BYTES}"])
    else:
        assert site.runs() == Counter(["x", "x"])
        assert isinstance(result.result, WorkerLostError)


def test_requeued_redriven_and_repeated_tasks_run_again(site):
    app = site.start().producer()
    site.client.set_policy("parking", "^first$", {"dead-letter-exchange": "none"})
    site.worker(queue="first,celery")
    outcomes = ("requeue", "raise", "raise", "return", "raise")
    result = order(app, *outcomes, task="charge or drop").delay()
    for failures in (1, 2):
        eventually(lambda n=failures: site.runs()["undo-x"] == n, WAIT_S, "the errback")
        parked = eventually(lambda: site.client.browse("first", "parked").messages, WAIT_S, "it")
        properties = {QUEUE: "first", RUN: (0, parked[0].id)}
        run = Context(id=result.parent.id, properties=properties, fencing_token=2**62)
        eventually(lambda r=run: decide(site.client, r, None) is None, WAIT_S, "no claim")
        redrive(site.client, "first")(parked)
    site.wait_for("after-x")
    wait_until_idle(site)
    order(app, *outcomes, task_id=result.parent.id).delay()
    eventually(lambda: site.runs()["undo-x"] == 3, WAIT_S, "the last failure")
    assert site.runs() == Counter({"x": 5, "undo-x": 3, "after-x": 1})


def test_redriven_task_runs_although_its_worker_missed_the_confirmation_of_its_parking(site):
    app = site.start().producer()
    site.client.set_policy("parking", "^first$", {"dead-letter-exchange": "none"})
    worker = site.worker(queue="first", proxied=True)
    order(app, "raise at gate", "return", task="gated charge").delay()
    site.wait_for("ended")
    site.stall(requests=False)
    site.release("go")
    parked = eventually(lambda: site.client.browse("first", "parked").messages, WAIT_S, "it")
    worker.kill()
    site.restore()
    redrive(site.client, "first")(parked)
    site.worker("w2", pool="solo", queue="first,celery")
    site.wait_for("after-x", "undo-x")
    wait_until_idle(site)
    assert site.runs() == Counter({"x": 2, "ended": 1, "undo-x": 1, "after-x": 1})


def test_claim_is_deleted_if_cluster_rejects_its_replacement(site):
    site.start(settings={"RAFTMQ_BODY_BYTES_MAX": str(LARGE_BYTES // 2)})
    site.client.results.put("claim", b"failed", final=True)
    with Connection(site.url()) as connection, connection.SimpleQueue("q") as queue:
        queue.put("task")
        message = queue.get(timeout=WAIT_S)
        too_large = partial(PutResult, key="claim", value=bytes(LARGE_BYTES), unless_final=False)
        message._delete_when_settled("claim", too_large)
        message.ack()
        eventually(lambda: site.client.results.get("claim") is None, WAIT_S, "the deletion")


@pytest.mark.parametrize("end", ["crash", pytest.param("time limit", marks=pytest.mark.long)])
def test_main_loop_does_not_wait_for_chord_that_its_process_has_claimed(site, end):
    app = site.start().producer()
    part = call(app, "late", "part")
    if end == "crash":
        crash(site, "before", "size", "process")
    else:
        (site.folder / "hang-before-size").touch()
        part.set(time_limit=5)
    # The chord's claim outlasts the process for as long as its session does.
    site.worker(concurrency=2, options={"session_grace": 2 * WAIT_S}, settings=FAST)
    result = chord([part], app.signature("size"), app=app).delay()
    site.wait_for("part")
    site.wait_marked(1)  # the finalizer keeps the part
    assert call(app, "early", "other").delay().get(timeout=WAIT_S) == "other"

    def has_body_run():
        for session in site.client.inspect("sessions"):
            if not session["connected"]:
                with suppress(NotFound):  # the list may be outdated
                    site.end_session(session["id"])
        return site.runs()["size-1"]

    eventually(has_body_run, WAIT_S, "the chord's body")
    assert result.get(timeout=WAIT_S) == "size-1"
    assert history_of(site.client, result.parent.results[0].id, 1) == ["success"]


def test_pool_does_not_resend_task_that_crashed_during_another_crash(site):
    """The pool would take the task for unstarted, and run it again without any check."""
    app = site.start().producer()
    worker = site.worker(concurrency=2, settings=FAST)
    app.send_task("resuming")
    site.wait_for("resuming")
    busy = psutil.Process(int((site.folder / "pid").read_text()))
    (idle,) = {*psutil.Process(worker.process.pid).children()} - {busy}
    idle.suspend()
    result = app.send_task("fatal", ("x",))
    eventually(lambda: f"fatal[{result.id}] received" in worker.log(), WAIT_S, "the task")
    for _ in range(2):  # by then, the worker's event loop has written the task to the pool
        assert app.control.ping(timeout=WAIT_S, limit=1)
    busy.kill()
    with pytest.raises(WorkerLostError):
        result.get(timeout=WAIT_S)
    assert site.runs()["x"] == 1
