"""Tests that a crash repeats at most the task that crashed, even if it has no errbacks."""

from collections import Counter

import pytest
from celery import chain, chord, group

from broker.tasks.selection import redrive
from tests.kombu_transport.interruptions.crashes import (
    SHORT,
    crash,
    run_through_crash,
    wait_until_idle,
)
from tests.kombu_transport.interruptions.site import WAIT_S, call
from tests.support.cluster import eventually
from tests.support.long_variants import long_case

pytestmark = pytest.mark.slow


def charge(app, *outcomes, task="charge"):
    return call(app, task, "x", *outcomes).set(queue="first")


@pytest.mark.smoke
def test_rest_of_a_chain_runs_once(site):
    app = site.start().producer()
    crash(site, "after", "after", "process")
    later = [call(app, "early", f"step{number}") for number in range(9)]
    workflow = chain(charge(app, "return", "large"), app.signature("after"), *later)
    assert run_through_crash(site, workflow, "process").get(timeout=WAIT_S) == "step8"
    assert site.runs() == Counter(["x", "x", "after-x", *(each.args[0] for each in later)])


@pytest.mark.parametrize("results", ["raftmq", "redis"], indirect=True)
def test_success_that_a_task_stores_itself_does_not_skip_its_successor(site, results):
    app = site.start().producer()
    workflow = charge(app, "report and crash", "return") | app.signature("after")
    run_through_crash(site, workflow, "process")
    assert site.runs() == Counter(["x", "x", "after-x"])


def test_next_step_runs_once_if_only_the_rerun_is_replaced_by_a_task_with_a_callback(site):
    app = site.start().producer()
    crash(site, "after", "after", "process")
    run_through_crash(site, charge(app, "return", "replace") | app.signature("after"), "process")
    assert site.runs() == Counter(["x", "x", "x2", "linked", "after-x"])


def test_stamped_replacement_runs_once_although_the_workers_order_sets_differently(site):
    app = site.start().producer()
    crash(site, "after", "size", "worker")
    run_through_crash(site, charge(app, "fan out", "fan out"), "worker")
    assert site.runs() == Counter(["x", "x", "a", "size-4"])


def test_chord_inside_a_group_is_completed_from_a_claim(site):
    app = site.start().producer()
    crash(site, "before", "late", "process")
    inner = chord([call(app, "early", "a"), call(app, "late", "b")], app.signature("size"), app=app)
    first = charge(app, "return").on_error(call(app, "undo", "x"))
    run_through_crash(site, first | group(inner, call(app, "early", "c")), "process")
    assert site.runs() == Counter(["x", "a", "b", "c", "size-2"])


@pytest.mark.parametrize(
    ("moment", "victim", "results"),
    [
        ("after", "worker", "raftmq"),
        long_case("before", "worker", "raftmq"),
        ("before", "process", "redis"),
        long_case("after", "process", "redis"),
        long_case("before", "worker", "redis"),
        long_case("after", "worker", "redis"),
    ],
    indirect=["results"],
)
def test_body_runs_once_after_a_crash_around_its_publish(site, moment, victim, results):
    is_redis = site.results.startswith("redis")
    app = site.start().producer()
    crash(site, moment, "size", victim)
    workflow = chord([charge(app, "return", "return")], app.signature("size"), app=app)
    assert run_through_crash(site, workflow, victim).get(timeout=WAIT_S) == "size-1"
    part_runs = 2 if is_redis and victim == "worker" else 1  # Redis does not name the message
    assert site.runs() == Counter({"x": part_runs, "size-1": 1})


@pytest.mark.parametrize("results", ["redis"], indirect=True)
@pytest.mark.parametrize("cause", ["time limit", long_case("crash and retry")])
def test_redis_chord_ends_although_its_last_part_is_interrupted(site, results, cause):
    app = site.start().producer()
    part = charge(app, "return", "retry", "return")
    if cause == "time limit":
        (site.folder / "hang-before-size").touch()
        part.set(time_limit=2)
    else:
        crash(site, "before", "size", "worker")
    workflow = chord([part], app.signature("size"), app=app)
    result = run_through_crash(site, workflow, "process" if cause == "time limit" else "worker")
    assert result.get(timeout=WAIT_S) == "size-1"


@pytest.mark.parametrize("results", ["raftmq", long_case("redis")], indirect=True)
def test_chord_fails_although_a_time_limit_interrupts_its_errback(site, results):
    app = site.start().producer()
    (site.folder / "hang-before-undo").touch()
    part = charge(app, "raise", "raise", task="charge or drop").set(time_limit=2)
    workflow = chord([part], app.signature("size").on_error(call(app, "undo", "y")), app=app)
    result = run_through_crash(site, workflow, "process")
    assert (result.state, site.runs()["undo-y"]) == ("FAILURE", 1)


@pytest.mark.parametrize("results", ["raftmq", "redis"], indirect=True)
def test_soft_time_limit_of_ended_task_interrupts_only_an_errback_that_it_calls(site, results):
    app = site.start().producer()
    site.worker()
    slow = app.signature("slow")
    failing = call(app, "charge", "x", "raise").on_error(app.signature("slow errback"))
    failure = failing.on_error(slow.clone()).delay()
    body = slow.clone().on_error(call(app, "undo", "y"))
    result = chord([call(app, "slow to store", "part")], body, app=app).delay()
    assert result.get(timeout=WAIT_S) == "slow"
    site.wait_drained()
    assert site.runs() == Counter(["x", "slow-errback", "slow", "part", "slow"])
    assert repr(failure.result) == "ValueError('x')"


@pytest.mark.parametrize("results", ["raftmq", "redis"], indirect=True)
def test_rerun_does_not_replace_the_failure_of_its_retry(site, results):
    app = site.start().producer()
    crash(site, "after", "retry-and-fail", "worker")
    site.worker(options=SHORT, queue="first")
    site.worker("w2", pool="solo")
    result = call(app, "retry-and-fail").set(queue="first").delay()
    assert repr(result.get(timeout=WAIT_S, propagate=False)) == "ValueError('retry')"
    site.worker("w3", pool="solo", queue="first")
    wait_until_idle(site)
    assert site.runs() == Counter(["x", "x", "retry"])
    assert app.AsyncResult(result.id).state == "FAILURE"


def test_task_that_is_redriven_in_place_calls_its_errback_again(site):
    app = site.start().producer()
    site.client.set_policy("parking", "^first$", {"dead-letter-exchange": "none"})
    site.worker(queue="first,celery")
    charge(app, "raise", "raise", task="charge or drop").on_error(call(app, "undo", "x")).delay()
    parked = eventually(lambda: site.client.browse("first", "parked").messages, WAIT_S, "parking")
    redrive(site.client, "first")(parked)
    eventually(lambda: site.runs() == {"x": 2, "undo-x": 2}, WAIT_S, "the second errback")
