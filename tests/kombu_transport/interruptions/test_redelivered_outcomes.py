"""Tests that a task that is redelivered after a crash keeps the outcome of its first run."""

from collections import Counter

import pytest
from billiard.exceptions import WorkerLostError
from celery import chord
from celery.exceptions import TimeLimitExceeded

from broker.client.queues.selection import redrive
from tests.kombu_transport.interruptions.app import LARGE_BYTES
from tests.kombu_transport.interruptions.site import WAIT_S, call
from tests.kombu_transport.lifecycle.support import history_of
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow

SHORT = {"session_grace": 1}
FAST = {"worker_lost_wait": 0.1}


def crash(site, moment, task, victim):
    (site.folder / f"crash-{moment}").write_text(f"{task} {victim}")


def start_workers(site, victim):
    first = site.worker(options=SHORT, settings=FAST, queue="first")
    site.wait_for("x")
    if victim == "worker":
        eventually(lambda: first.process.poll() is not None, WAIT_S, "the crash")
    site.worker("w2", pool="solo", queue="celery" if victim == "process" else "first,celery")


def send(app, *outcomes, task="charge", **options):
    first = call(app, task, "x", *outcomes).on_error(call(app, "undo", "x"))
    return (first.set(queue="first", **options) | app.signature("after")).delay()


def wait_until_idle(site):
    def is_idle():
        queue = site.cluster.queue("first")
        return not (queue.ready or queue.checked_out or queue.unfinalized)

    eventually(is_idle, WAIT_S, "the first task to be settled")
    site.wait_drained()


@pytest.mark.parametrize(
    ("victim", "moment", "results"),
    [("process", "after", "raftmq"), ("worker", "before", "redis")],
    indirect=["results"],
)
def test_success_is_completed_instead_of_running_again(site, victim, moment, results):
    crash(site, moment, "after", victim)
    result = send(site.start().producer(), "return", "raise")
    start_workers(site, victim)
    wait_until_idle(site)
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
        ("then", "process", "before", "raftmq"),  # acknowledged early
    ],
    indirect=["results"],
)
def test_failure_is_completed_instead_of_running_again(site, task, victim, moment, results):
    crash(site, moment, "undo", victim)
    arguments = ("raise", "return") if task == "charge" else ("", "raise")
    result = send(site.start().producer(), *arguments, task=task)
    start_workers(site, victim)
    wait_until_idle(site)
    assert site.runs() == Counter(["x", "undo-x"])
    assert (repr(result.parent.result), result.state) == ("ValueError('x')", "FAILURE")
    runs = 2 if (task, victim) == ("charge", "process") else 1
    assert history_of(site.client, result.parent.id, runs)[-1] == "failure"


@pytest.mark.parametrize("outcome", ["reject", "hang"])
def test_failure_that_main_process_reported_is_completed(site, outcome):
    crash(site, "after", "undo", "worker")
    limit = {"time_limit": 1} if outcome == "hang" else {}
    result = send(site.start().producer(), outcome, "return", **limit)
    start_workers(site, "worker")
    wait_until_idle(site)
    assert site.runs() - Counter(["hanging"]) == Counter(["x", "undo-x"])
    assert result.parent.failed()
    assert isinstance(result.parent.result, TimeLimitExceeded) == (outcome == "hang")


@pytest.mark.parametrize("second", ["large", "raise"])
def test_success_without_its_value_runs_again_but_calls_no_errback(site, second):
    app = site.start(settings={"RAFTMQ_BODY_BYTES_MAX": str(LARGE_BYTES // 2)}).producer()
    crash(site, "before", "size", "process")
    first = call(app, "charge", "x", "large", second).on_error(call(app, "early", "undo"))
    first.set(queue="first", ignore_result=True)
    result = (first | app.signature("size", compression="gzip")).delay()
    start_workers(site, "process")
    wait_until_idle(site)
    if second == "large":
        assert site.runs() == Counter(["x", "x", f"size-{LARGE_BYTES}"])
    else:
        assert site.runs() == Counter(["x", "x"])
        assert isinstance(result.result, WorkerLostError)


def test_requeued_redriven_and_repeated_tasks_run_again(site):
    app = site.start().producer()
    site.client.set_policy("parking", "^first$", {"dead-letter-exchange": "none"})
    site.worker(queue="first,celery")
    outcomes = ("requeue", "raise", "return", "raise")
    result = send(app, *outcomes, task="charge or drop")
    site.wait_for("undo-x")
    parked = eventually(lambda: site.client.browse("first", "parked").messages, WAIT_S, "parking")
    redrive(site.client, "first")(parked)
    site.wait_for("after-x")
    wait_until_idle(site)
    send(app, *outcomes, task_id=result.parent.id)
    eventually(lambda: site.runs()["undo-x"] == 2, WAIT_S, "the second failure")
    assert site.runs() == Counter({"x": 4, "undo-x": 2, "after-x": 1})


def test_main_loop_does_not_wait_for_chord_that_its_process_has_claimed(site):
    app = site.start().producer()
    (site.folder / "hang-before-size").touch()
    # The chord's claim outlasts the process for as long as its session does.
    site.worker(concurrency=2, options={"session_grace": 2 * WAIT_S})
    part = call(app, "late", "part").set(time_limit=2)
    result = chord([part], app.signature("size"), app=app).delay()
    site.wait_for("hanging")
    eventually(lambda: site.cluster.queue("celery").checked_out, WAIT_S, "the part")
    site.wait_marked(1)  # the finalizer keeps the part
    assert call(app, "early", "other").delay().get(timeout=WAIT_S) == "other"
    for session in site.client.inspect("sessions"):
        if not session["connected"]:
            site.end_session(session["id"])
    assert result.get(timeout=WAIT_S) == "size-1"
    assert history_of(site.client, result.parent.results[0].id, 1) == ["success"]
