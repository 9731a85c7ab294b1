"""Tests that a task runs again if a handler requeues it after its outcome was reported."""

from collections import Counter

import pytest

from tests.kombu_transport.interruptions.crashes import FAST
from tests.kombu_transport.interruptions.site import WAIT_S, call
from tests.support.cluster import eventually
from tests.support.long_variants import long_case

pytestmark = pytest.mark.slow


def order(app, task, name, *outcomes):
    first = call(app, task, name, *outcomes).on_error(call(app, "undo", name))
    return first | app.signature("after")


def check(site, workflow, runs):
    expected = site.runs() + Counter(runs)
    result = workflow.delay()
    eventually(lambda: site.runs() >= expected, WAIT_S, runs)
    site.wait_drained()
    assert site.runs() == expected
    return result


@pytest.mark.parametrize(
    ("pool", "results"),
    [("prefork", "raftmq"), long_case("threads", "redis")],
    indirect=["results"],
)
def test_requeue_by_a_handler_starts_a_new_call(site, pool, results):
    app = site.start().producer()
    site.worker(pool=pool)
    for task, name, outcomes, following in [
        ("handled charge", "on_success", ("return", "return"), ["after-on_success"] * 2),
        ("handled charge", "on_failure", ("raise", "return"), ["undo-{}", "after-{}"]),
        ("handled charge", "after_return", ("raise", "raise"), ["undo-{}"] * 2),
        ("requeuing charge", "request", ("raise", "return"), ["undo-{}", "after-{}"]),
    ]:
        runs = [each.format(name) for each in ("{}", "{}", *following)]
        check(site, order(app, task, name, *outcomes), runs)
    check(site, call(app, "requeuing charge", "x", "raise", "return"), ["x", "x"])


def test_requeued_success_is_not_taken_for_that_of_the_new_call(site):
    app = site.start().producer()
    site.worker(settings=FAST)
    task = call(app, "handled charge", "on_success", "return", "crash", "return")
    check(site, task, ["on_success"] * 3)


def test_task_that_was_acknowledged_early_keeps_its_outcome(site):
    app = site.start().producer()
    site.worker()
    workflow = order(app, "early handled charge", "on_success", "return")
    result = check(site, workflow, ["on_success", "after-on_success"])
    assert result.get(timeout=WAIT_S) == "after-on_success"
    workflow = order(app, "early handled charge", "on_failure", "raise")
    result = check(site, workflow, ["on_failure", "undo-on_failure"])
    assert repr(result.parent.result) == "ValueError('on_failure')"
