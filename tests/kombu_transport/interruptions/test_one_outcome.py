"""Tests that a run triggers its errbacks or its successors, when it outlasts its session."""

import time
from collections import Counter
from itertools import product

import pytest
from celery import chord

from broker.actions.tasks.retry_many import ACTIONS
from broker.client import TaskFilter
from broker.tasks.workflow.status import read_status
from broker.wire.queues import LOST_TASKS
from kombu_transport.worker.outcome.late_runs import FINISHED_LATE
from tests.kombu_transport.interruptions.app import LARGE_BYTES
from tests.kombu_transport.interruptions.site import WAIT_S, call, order
from tests.support.celery_worker import lines_of
from tests.support.cluster import eventually
from tests.support.long_variants import long_case

pytestmark = pytest.mark.slow

SHORT = {"session_grace": 1}


@pytest.mark.parametrize(
    ("pool", "results"),
    [("prefork", "raftmq"), ("threads", "redis"), long_case("gevent", "raftmq")],
    indirect=["results"],
)
def test_run_that_was_reported_lost_sends_no_successor(site, pool, results):
    app = site.start().producer()
    cut = site.worker(proxied=True, pool=pool, concurrency=8, options=SHORT)
    actions = ["return", "retry", "replace", "raise"]
    chains = [order(app, "then", each, "go", each).delay() for each in actions]
    part = call(app, "early", "part", "go").on_error(call(app, "early", "undo-part"))
    chord([part], app.signature("after"), app=app).delay()
    names = [*actions, "part"]
    site.wait_for(*names)
    site.worker("w2", pool="solo")

    site.stall()
    site.release("go")
    site.wait_for(*(f"undo-{name}" for name in names))
    site.wait_drained()
    site.restore()

    eventually(lambda: cut.log().count(f"]: {FINISHED_LATE}") == len(names), WAIT_S, "late runs")
    site.wait_drained()
    assert site.runs() == Counter([*names, *(f"undo-{name}" for name in names)])
    assert {each.state for each in chains} == {"FAILURE"}
    runs = site.client.tasks.history(TaskFilter(task_id=chains[0].parent.id)).runs
    assert [run.state for run in runs] == ["success", "lost"]
    assert runs[0].message == FINISHED_LATE
    assert len(site.client.browse(LOST_TASKS).messages) == len(names) - 2  # but the successes
    retried = ACTIONS[0](state="lost", dry_run=True).act(site.client)
    assert retried.succeeded == 2


#: for each way in which a `contested` task can end: the runs that follow, and its final state
FOLLOWING = {
    "return": (["after-{}"], "SUCCESS"),
    "raise": (["undo-{}"], "FAILURE"),
    "retry": (["retry-{}", "undo-{}"], "FAILURE"),
    "replace": (["{}", "after-{}"], "SUCCESS"),
}


def start_twice(site, endings, pool, **options):
    """Run each task in a worker that loses its session, and then also in another worker."""
    app = site.start().producer()
    size = len(endings) + 1
    site.worker(proxied=True, pool=pool, concurrency=size, options=SHORT)
    results = {}
    for name, actions in endings.items():
        first = call(app, "contested", name, *actions).on_error(call(app, "undo", name))
        results[name] = (first.set(**options) | app.signature("after")).delay().parent
    site.wait_for(*(f"original-{name}" for name in endings))
    site.worker("w2", pool="threads", concurrency=size)
    site.stall()
    site.wait_for(*(f"redelivery-{name}" for name in endings))
    site.restore()
    return results


@pytest.mark.parametrize(
    ("first", "pool", "results"),
    [
        ("redelivery", "prefork", "raftmq"),
        long_case("redelivery", "threads", "redis"),
        long_case("original", "threads", "raftmq"),
        ("original", "gevent", "redis"),
    ],
    indirect=["results"],
)
def test_first_of_two_concurrent_runs_decides(site, first, pool, results):
    endings = {f"{a}+{b}": (a, b) for a, b in product(FOLLOWING, repeat=2)}
    results = start_twice(site, endings, pool)
    runs, states = Counter(), {}
    for name, (original, redelivery) in endings.items():
        following, states[name] = FOLLOWING[original if first == "original" else redelivery]
        runs.update(each.format(name) for each in ["original-{}", "redelivery-{}", *following])

    def read_states():
        return {name: each.backend.get_state(each.id) for name, each in results.items()}

    def history(name):
        return site.client.tasks.history(TaskFilter(task_id=results[name].id)).runs

    site.release(first)
    site.wait_for(*(name for name in runs if name.startswith(("after", "undo"))))
    eventually(lambda: read_states() == states, WAIT_S, "the final states")
    if first == "redelivery":
        site.wait_drained()
    site.release("original" if first == "redelivery" else "redelivery")
    ends = lambda: len(lines_of(site.folder / "ends"))  # noqa: E731
    eventually(lambda: ends() == 2 * len(endings), WAIT_S, "both runs of each task")
    site.wait_drained()

    assert (site.runs() - runs, runs - site.runs()) == ({}, {})
    assert read_states() == states
    failed = "return+raise" if first == "redelivery" else "raise+return"
    assert [run.state for run in history(failed)] == ["failure"]
    assert [run.state for run in history("return+return")] == ["success"]
    assert {run.state for run in history("replace+replace")} == {"ignored", "success"}


@pytest.mark.parametrize("ending", ["return", "raise"])
def test_run_continues_if_its_redelivery_was_ignored(site, ending):
    (result,) = start_twice(site, {"x": (ending, "ignore")}, "threads").values()
    site.release("redelivery")
    site.wait_drained()
    site.release("original")
    (following,), state = FOLLOWING[ending]
    site.wait_for(following.format("x"))
    eventually(lambda: result.state == state, WAIT_S, "the final state")


def test_progress_replaces_state_that_celery_cannot_decode(site):
    site.results = f"db+sqlite:///{site.folder}/results.db"
    app = site.start().producer()
    app.backend.get_task_meta("creates the tables")
    site.worker(pool="solo")
    order(app, "custom retry state", "x").delay()
    assert eventually(site.runs, WAIT_S, "the next task") == {"after-x-PROGRESS": 1}


def test_time_limit_of_cut_off_run_calls_no_errback_after_redelivery_succeeded(site):
    (result,) = start_twice(site, {"x": ("return", "return")}, "prefork", time_limit=15).values()
    site.release("redelivery")
    site.wait_for("after-x")
    log = site.folder / "proxied" / "worker-w1.log"
    eventually(lambda: "TimeLimitExceeded" in log.read_text(), WAIT_S, "the time limit")
    assert call(result.app, "early", "later").delay().get(timeout=WAIT_S) == "later"
    site.wait_drained()
    assert site.runs() == Counter(["original-x", "redelivery-x", "after-x", "later"])
    assert result.backend.get_state(result.id) == "SUCCESS"


@pytest.mark.parametrize(
    ("task", "victim", "moment", "results"),
    [
        ("early", "worker", "before", "raftmq"),
        ("early", "worker", "after", "redis"),
        ("early", "process", "before", "redis"),
        ("late", "process", "after", "raftmq"),
    ],
    indirect=["results"],
)
def test_crash_after_claim_continues_workflow_once(site, task, victim, moment, results):
    app = site.start().producer()
    site.worker(options=SHORT, queue="first")
    (site.folder / f"crash-{moment}").write_text(f"after {victim}")
    workflow = order(app, task, "paid", "go")
    workflow.tasks[0].set(queue="first").link(call(app, "early", "linked"))
    result = workflow.delay()
    site.wait_for("paid")
    site.worker("w2", pool="solo", queue="first,celery")
    site.release("go")
    assert result.parent.get(timeout=WAIT_S) == "paid"
    site.wait_drained()
    assert not (site.folder / f"crash-{moment}").exists()
    assert site.runs() == Counter(["paid", "linked", "after-paid"])


@pytest.mark.parametrize("moment", ["before", "after"])
@pytest.mark.parametrize(
    ("action", "sent", "second"), [("retry", "then", "x"), ("replace", "early", "x-replacement")]
)
def test_crash_around_retry_or_replacement_sends_it_once(site, moment, action, sent, second):
    app = site.start().producer()
    site.worker()
    (site.folder / f"crash-{moment}").write_text(f"{sent} process")
    result = order(app, "then", "x", "", action).delay()
    assert result.get(timeout=WAIT_S) == f"after-{second}"
    site.wait_drained()
    assert not (site.folder / f"crash-{moment}").exists()
    assert site.runs() == Counter(["x", second, f"after-{second}"])
    wait_for_success(site, result, steps=3 if action == "replace" else 2)


def wait_for_success(site, result, steps):
    def summary():
        status = read_status(site.client, result.id)
        return status.state, status.done, status.total

    eventually(lambda: summary() == ("succeeded", steps, steps), WAIT_S, "the workflow's status")


def test_replacement_after_the_loss_of_the_session_counts_as_a_step(site):
    """The worker finishes the run before it notices the loss, and then finalizes that message."""
    app = site.start().producer()
    worker = site.worker(pool="solo")
    (session,) = eventually(lambda: site.sessions(worker), WAIT_S, "the worker's session")
    result = call(app, "then", "x", "go", "replace").delay()
    site.wait_for("x")
    site.end_session(session["id"])
    site.release("go")
    site.wait_for("x-replacement")
    site.wait_drained()
    wait_for_success(site, result, steps=2)


@pytest.mark.parametrize("join", ["link", "chain"])
def test_partly_sent_chord_is_completed(site, join):
    app = site.start().producer()
    site.worker()
    (site.folder / "crash-after").write_text("late process")
    first = call(app, "early", "first").on_error(call(app, "early", "undo"))
    rest = chord([call(app, "late", n) for n in range(3)], call(app, "early", "body"), app=app)
    (first.set(link=[rest]) if join == "link" else first | rest).delay()
    site.wait_for("body")
    site.wait_drained()
    once = Counter(["first", *"012", "body"])
    assert once <= site.runs() <= once + Counter("0" if join == "link" else "")


def test_soft_time_limit_after_claim_calls_no_errback(site):
    app = site.start().producer()
    site.worker()
    site.client.declare_queue("full", durable=True, arguments={})
    site.client.set_policy("full", "^full$", {"max-length": 1, "overflow": "reject-publish"})
    eventually(lambda: site.cluster.queue("full").policy, 10, "the policy")
    site.client.publish(b"filler", routing_key="full")
    workflow = order(app, "early", "paid")
    workflow.tasks[0].set(soft_time_limit=2).link(call(app, "early", "linked"))
    workflow.tasks[1].set(queue="full")
    result = workflow.delay()
    site.wait_for("paid")
    time.sleep(3)
    assert call(app, "early", "other").delay().get(timeout=WAIT_S) == "other"
    site.client.purge_queue("full")
    assert result.parent.get(timeout=WAIT_S) == "paid"
    site.wait_drained()
    runs = Counter(["paid", "linked", "other"])
    assert (site.runs(), site.cluster.queue("full").ready) == (runs, 1)


def test_claim_is_deleted_after_success(site):
    app = site.start().producer()
    site.worker()
    assert order(app, "early", "paid").delay().get(timeout=WAIT_S) == "after-paid"
    stored = lambda: sum(each.results for each in site.cluster.status("n1").shards)  # noqa: E731
    eventually(lambda: stored() == 2, 10, "only the two results to remain")


def test_chain_that_task_stopped_is_not_revived(site):
    app = site.start().producer()
    site.worker()
    (site.folder / "crash-before").write_text("early process")
    workflow = order(app, "then", "x", "", "stop")
    workflow.tasks[0].link(call(app, "early", "linked"))
    assert workflow.delay().parent.get(timeout=WAIT_S) == "x"
    site.wait_drained()
    assert site.runs() == Counter(["x", "linked"])


@pytest.mark.parametrize("results", ["raftmq", "redis"], indirect=True)
@pytest.mark.parametrize("is_claimed", [True, False])
def test_crashed_task_is_retried_unless_it_has_claimed_success(site, results, is_claimed):
    app = site.start().producer()
    retrying = {"retry_on_worker_lost": True, "default_retry_delay": 0}
    site.worker(settings={"task_annotations": {"charge": retrying}})
    if is_claimed:
        (site.folder / "crash-before").write_text("after process")
    workflow = order(app, "charge", "x", "return" if is_claimed else "crash", "return")
    assert workflow.delay().get(timeout=WAIT_S) == "after-x"
    site.wait_drained()
    assert not (site.folder / "crash-before").exists()
    assert site.runs() == {"x": 1 if is_claimed else 2, "after-x": 1}


def test_crashed_task_is_retried_if_its_claim_lacks_the_value(site):
    app = site.start(settings={"RAFTMQ_BODY_BYTES_MAX": str(LARGE_BYTES // 2)}).producer()
    retrying = {"retry_on_worker_lost": True, "default_retry_delay": 0}
    site.worker(settings={"task_annotations": {"charge": retrying}})
    (site.folder / "crash-before").write_text("size process")
    first = call(app, "charge", "x", "large", "large").on_error(call(app, "undo", "x"))
    (first.set(ignore_result=True) | app.signature("size", compression="gzip")).delay()
    site.wait_for(f"size-{LARGE_BYTES}")
    assert site.runs() == Counter(["x", "x", f"size-{LARGE_BYTES}"])


@pytest.mark.parametrize("results", ["raftmq", "redis"], indirect=True)
def test_failure_reaches_rest_of_chain_after_crash(site, results):
    app = site.start().producer()
    site.release("watch-failures")
    site.worker(options=SHORT)
    (crash := site.folder / "crash-after").write_text("FAILURE worker")
    result = (call(app, "then", "x", "go", "raise") | app.signature("after")).delay()
    site.wait_for("x")
    site.release("go")
    eventually(lambda: not crash.exists(), WAIT_S, "the crash")
    assert app.backend.get_state(result.id) == "PENDING"
    site.worker("w2", pool="solo")
    eventually(result.failed, WAIT_S, "the last step to fail")
    assert (repr(result.result), site.runs()) == ("ValueError('x')", {"x": 1})


def test_failure_spares_next_step_that_was_sent_before_crash(site):
    app = site.start().producer()
    site.release("watch-failures")
    site.worker(options=SHORT)
    (crash := site.folder / "crash-after").write_text("FAILURE worker")
    result = (call(app, "then", "x", "go", "raise") | app.signature("after")).delay()
    sent = {"task_id": result.id, "parent_id": result.parent.id}  # as by an earlier run
    app.send_task("after", ("x",), queue="unconsumed", **sent)
    site.wait_for("x")
    site.release("go")
    eventually(lambda: not crash.exists(), WAIT_S, "the crash")
    site.worker("w2", pool="solo")
    site.wait_drained()
    assert (result.parent.state, result.state) == ("FAILURE", "PENDING")


def test_own_error_after_retry_calls_errback(site):
    app = site.start().producer()
    site.worker()
    with pytest.raises(ConnectionError):
        order(app, "then", "x", "", "retry-and-fail").delay().get(timeout=WAIT_S)
    site.wait_for("undo-x")


@pytest.mark.parametrize(
    ("task", "acks_late"),
    [("then", False), long_case("then", True), long_case("retrying hook", False)],
)
def test_soft_time_limit_while_sending_a_claimed_retry_calls_no_errback(site, task, acks_late):
    """After a crash, the claim would send that retry, whose successors then follow the errback."""
    app = site.start().producer()
    worker = site.worker(settings={"task_acks_late": acks_late})
    site.client.declare_queue("full", durable=True, arguments={})
    site.client.set_policy("full", "^full$", {"max-length": 1, "overflow": "reject-publish"})
    eventually(lambda: site.cluster.queue("full").policy, 10, "the policy")
    site.client.publish(b"filler", routing_key="full")
    workflow = order(app, task, "paid", "", "retry in full queue")
    workflow.tasks[0].set(soft_time_limit=2)
    workflow.delay()
    eventually(lambda: "SoftTimeLimitExceeded" in worker.log(), WAIT_S, "the limit")
    assert call(app, "early", "other").delay().get(timeout=WAIT_S) == "other"
    site.client.purge_queue("full")
    site.wait_drained()
    assert (site.runs(), site.cluster.queue("full").ready) == (Counter(["paid", "other"]), 1)
