"""Cancels workflows while a worker of each kind runs their steps."""

import pytest
from celery import chain, chord, group
from celery.exceptions import TaskRevokedError

import raftmq
from broker.actions.tasks.retry import Again, retry_task
from broker.client import TaskFilter, run_again
from broker.errors import PreconditionFailed
from broker.tasks.cancellations import canceled_among
from tests.kombu_transport.cancellation.conftest import (
    WAIT_S,
    assert_canceled,
    running_site,
)
from tests.support.cluster import eventually
from tests.support.long_variants import long_cases

pytestmark = pytest.mark.slow

KINDS = ["prefork raftmq", "threads redis", "solo raftmq"]
KINDS += long_cases(["prefork redis", "threads raftmq", "gevent raftmq", "spawn raftmq"])


@pytest.fixture(scope="module", params=KINDS)
def deployment(request, single, tmp_path_factory):
    pool, backend = request.param.split()
    settings = {"worker_prefetch_multiplier": 4}
    if pool == "spawn":
        pool, settings["worker_pool_start_method"] = "prefork", "spawn"
    with running_site(single.url, tmp_path_factory.mktemp("site"), backend) as site:
        site.pool, site.slots = pool, 1 if pool == "solo" else 2
        site.log = site.worker(pool=pool, concurrency=2, configuration=settings).log
        yield site


@pytest.fixture
def site(deployment):
    deployment.reset()
    return deployment


@pytest.mark.parametrize("then", ["", "retry", "replace", "ignore", "drop", "stop"])
def test_running_step_finishes_but_nothing_follows(site, then):
    first = site.s("gated", "a", then).set(link=site.s("step", "callback"))
    later = site.s("step", "b", countdown=3600), site.s("step", "c")
    result = site.with_errbacks(chain(first, *later)).delay()
    site.wait_for("a")
    outcome = site.cancel(result)
    assert (outcome.found, outcome.was_finished) == (True, False)
    site.open("a")
    assert_canceled(result)
    assert site.drained_events() == ["a", "a-canceled"]


@pytest.mark.parametrize("shape", ["group", "chord"])
def test_replacement_that_starts_with_a_group_stays_in_its_workflow(site, monkeypatch, shape):
    members = group([site.s("fanning_out"), site.s("step", "x")], app=site.app)
    result = (members if shape == "group" else chord(members, site.s("step", "body"))).delay()
    site.wait_for("x", "a")
    # The step may end and send its successor before the client has revoked it.
    monkeypatch.setattr(site.client, "revoke_tasks", lambda _: None)
    site.cancel(result)
    site.open("a")
    with pytest.raises(TaskRevokedError):
        result.get(timeout=WAIT_S)
    assert set(site.drained_events()) == {"x", "a", "a-canceled"}


def test_step_that_fails_afterward_calls_no_errback_and_is_not_retried(site):
    result = site.with_errbacks(site.s("gated", "a", "raise") | site.s("step", "b")).delay()
    site.wait_for("a")
    site.cancel(result)
    site.open("a")
    with pytest.raises(ValueError, match="a"):
        result.get(timeout=WAIT_S)
    assert site.drained_events() == ["a", "a-canceled"]
    failed = TaskFilter(task_id=result.parent.id)
    eventually(lambda: site.client.tasks.history(failed).runs, WAIT_S, "the failed run")
    counts = run_again(site.client, failed, skip_errbacks=False)
    assert (counts["sent"], counts["canceled"]) == (0, 1)
    with pytest.raises(PreconditionFailed, match="canceled"):
        retry_task(site.client, result.parent.id, Again(force=True, skip_errbacks=False), "test")


@pytest.mark.parametrize("shape", ["chord", "ignored"])
def test_failure_that_shortens_the_chain_calls_no_errback(site, shape):
    first = site.with_errbacks(site.s("gated", "a", "raise", ignore_result=shape == "ignored"))
    rest = site.s("step", "b")
    if shape == "chord":
        rest = chord([site.s("step", "x"), site.s("step", "y")], rest, app=site.app)
    result = chain(first, rest).delay()
    site.wait_for("a")
    site.cancel(result)
    site.open("a")
    eventually(result.ready, WAIT_S, "the last step's state")
    assert site.drained_events() == ["a", "a-canceled"]


@pytest.mark.parametrize("shape", ["chord", "nested", "group", "header"])
def test_waiting_and_prefetched_steps_never_start(site, shape):
    gates = [f"g{number}" for number in range(site.slots)]
    parts = [site.s("gated", name) for name in gates] + [site.s("gated_late", "late")]
    parts += [site.s("step", f"p{number}") for number in range(12)]
    parts += [site.s("step", "eta", countdown=3600) | site.s("step", "after-eta")]
    body = site.with_errbacks(site.s("step", "body"))
    if shape == "group":
        result = group(parts, app=site.app).delay()
    elif shape == "nested":
        inner = chord([site.s("step", "x"), site.s("step", "y")], site.s("step", "z"), app=site.app)
        ends = group(site.s("step", "end1"), site.s("step", "end2"), app=site.app)
        result = (chord(parts, body, app=site.app) | inner | ends).delay()
    else:
        result = chord(parts, body, app=site.app).delay()
    site.wait_for(*gates)
    logged = len(site.log())
    site.cancel(result.parent if shape == "header" else result)
    site.open(*gates, "late")
    assert_canceled(result)
    assert set(site.drained_events()) == {*gates, *(f"{name}-canceled" for name in gates)}
    assert "ERROR" not in site.log()[logged:]


def test_step_in_pool_behind_another_workflow_never_starts(site):
    gates = [f"g{number}" for number in range(site.slots)]
    others = [site.s("gated_late", name).delay() for name in gates]
    site.wait_for(*gates)
    result = (site.s("gated_late", "a") | site.s("step", "b")).delay()
    site.cancel(result)
    site.open(*gates, "a")
    assert_canceled(result)
    assert [each.get(timeout=WAIT_S) for each in others] == [None] * site.slots
    assert set(site.drained_events()) == {*gates, *(f"{name}-ended" for name in gates)}


def test_step_that_the_pool_has_accepted_never_starts(site):
    result = (site.s("prepared", "a") | site.s("step", "b")).delay()
    site.wait_for("preparing")
    site.cancel(result)
    site.open("preparing")
    assert_canceled(result)
    assert site.drained_events() == ["preparing", "preparing-canceled"]


@pytest.mark.parametrize("task", ["locked", "blocking"])
def test_step_that_waits_for_a_lock_or_the_event_loop_never_starts(site, task):
    if site.pool != "threads":
        pytest.skip("needs two runs in one process")
    other = site.s(task, "other").delay()
    site.wait_for("other")
    result = (site.s(task, "a") | site.s("step", "b")).delay()
    active = site.app.control.inspect(limit=1).active
    eventually(lambda: sum(map(len, (active() or {}).values())) == 2, WAIT_S, "the second run")
    site.cancel(result)
    site.open("other", "a")
    assert_canceled(result)
    other.get(timeout=WAIT_S)
    assert site.drained_events() == ["other", "other-ended"]


def test_resumable_step_stops_at_its_next_checkpoint(site):
    result = (site.s("endless", "a") | site.s("step", "b")).delay()
    site.wait_for("a")
    site.cancel(result)
    assert_canceled(result)
    assert site.drained_events() == ["a"]


@pytest.mark.parametrize(("task", "state"), [("step", "SUCCESS"), ("failing", "FAILURE")])
def test_finished_workflow_is_left_alone(site, task, state):
    result = (site.s(task, "a") | site.s("step", "b")).delay()
    job = raftmq.workflow(site.app, result)
    eventually(lambda: job.status().is_finished, WAIT_S, "the workflow's end")
    site.drained_events()
    assert job.cancel().was_finished
    assert not canceled_among(site.client, [result.id])
    assert (result.parent.state, result.state) == (state, state)


def test_canceled_step_does_not_continue_its_chain(site):
    result = site.with_errbacks(site.s("gated", "a") | site.s("step", "b")).delay()
    site.wait_for("a")
    site.cancel(result.parent)
    site.open("a")
    assert_canceled(result)
    assert site.drained_events() == ["a", "a-canceled"]


@pytest.mark.parametrize("then", ["ignore", "drop"])
def test_workflow_that_has_ended_early_gets_a_final_state(site, then):
    site.open("a")
    result = (site.s("gated", "a", then) | site.s("step", "b")).delay()
    job = raftmq.workflow(site.app, result)
    eventually(lambda: job.status().is_finished, WAIT_S, "the early end")
    job.cancel()
    assert_canceled(result)
    assert canceled_among(site.client, [result.id])
    assert result.parent.state == ("REVOKED" if then == "ignore" else "SUCCESS")


def test_workflow_that_is_sent_after_its_cancellation_never_starts(site):
    workflow = site.with_errbacks(site.s("step", "a") | site.s("step", "b"))
    result = workflow.freeze()
    outcome = site.cancel(result)
    assert (outcome.found, outcome.was_finished) == (False, False)
    workflow.delay()
    assert_canceled(result)
    assert site.drained_events() == []
