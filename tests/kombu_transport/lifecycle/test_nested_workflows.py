"""Tests that a nested failure reaches the enclosing chord once and at the right time."""

import threading

import pytest
from celery import chain, chord, group, signals

from kombu_transport.worker.outcome.unsent_steps import FEW_FOLLOWERS
from tests.kombu_transport.lifecycle.failing_chord import Shop
from tests.kombu_transport.lifecycle.support import WAIT_S, history_of
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "linked",
    [
        "outer",
        "outer outer",
        "inner outer",
        "outer inner",
        "body outer",
        "inner middle outer",
    ],
)
def test_errback_runs_once_for_each_chord_that_it_was_linked_to(app, start_worker, linked):
    shop, calls = Shop(app), []

    def note(request, error, traceback):
        calls.append(request.id)

    errback = app.task(note, name="lifecycle.note", shared=False)
    start_worker()
    inner = chord([shop.price.s(1), shop.price.s(2)], shop.total.s())
    middle = chord([shop.price.s(3), inner], shop.total.s())
    outer = chord([shop.price.s(3), middle], shop.total.s())
    middle, inner = outer.tasks[1], outer.tasks[1].tasks[1]  # a header consists of copies
    places = {"inner": inner, "body": inner.body, "middle": middle, "outer": outer}
    for name in linked.split():
        places[name].link_error(errback.s())
    result = outer()
    eventually(app.AsyncResult(result.id).ready, WAIT_S, "the outer body")
    assert len(calls) == len(set(calls)) == len(set(linked.split()))
    assert calls[-1] == result.id


def test_each_group_member_skipped_after_failure_counts_as_one_chord_part(
    app, client, start_worker
):
    shop = Shop(app)
    start_worker()
    broken = chain(shop.price.s(2), group(shop.double.s(), shop.double.s()))
    result = chord([broken, shop.price.s(1).set(countdown=600)], shop.total.s())()
    shop.settle()
    progress = client.results.chord_progress(f"chord-unlock-{result.parent.id}")
    assert (progress.count, progress.size) == (2, 3)
    client.wake_messages("celery", [client.browse("celery", "scheduled").messages[0].id])
    assert history_of(client, result.id, 1) == ["failure"]
    assert "KeyError" in str(app.AsyncResult(result.id).get(timeout=WAIT_S, propagate=False))


@pytest.mark.parametrize(("options", "state"), [({}, "FAILURE"), ({"expires": 0.001}, "REVOKED")])
def test_each_step_after_failed_task_follows_its_own_ignore_result_setting(
    app, start_worker, options, state
):
    shop = Shop(app)
    silent = app.task(shop.double.run, name="lifecycle.silent", ignore_result=True, shared=False)
    first = shop.price.s(2).set(ignore_result=True, **options)
    last = chain(first, silent.s(), shop.double.s().set(ignore_result=True), shop.double.s())()
    part = chain(first.clone().set(task_id="part"), group(shop.double.s(), shop.double.s()))
    body = chord([part, shop.price.s(1)], shop.total.s())()
    start_worker()
    eventually(lambda: last.ready() and body.ready(), WAIT_S, "final states")
    shop.settle()
    steps = [last.parent.parent.parent, last.parent.parent, last.parent, last]
    assert [each.state for each in steps] == ["PENDING", "PENDING", "PENDING", state]
    assert body.state == "FAILURE"


@pytest.mark.parametrize("followers", [FEW_FOLLOWERS, FEW_FOLLOWERS + 1])
def test_task_followed_by_many_tasks_is_finalized_in_background(app, start_worker, followers):
    shop, threads = Shop(app), []

    def note_thread(**_):
        threads.append(threading.current_thread().name)

    members = group([shop.double.s() for _ in range(followers)])
    result = chain(shop.price.s(1).set(expires=0.001), members).delay()
    signals.task_revoked.connect(note_thread)
    try:
        start_worker()
        eventually(lambda: threads, WAIT_S, "the signal")
    finally:
        signals.task_revoked.disconnect(note_thread)
    assert (threads == ["raftmq-finalizer"]) == (followers > FEW_FOLLOWERS)
    assert {app.AsyncResult(each.id).state for each in result.results} == {"REVOKED"}
