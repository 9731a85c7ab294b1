"""Tests that retrying the failed parts of a chord completes it exactly once."""

import pytest
from celery import chord, group
from celery.exceptions import ChordError
from click.testing import CliRunner

from broker.actions.tasks.retry import Again, retry_task
from broker.cli.commands.tasks import task as task_commands
from broker.client import TaskFilter
from broker.errors import PreconditionFailed, Refused
from broker.tasks.lookup.task import TaskLookup
from broker.tasks.repair.retry import run_again
from broker.wire.queues import FAILED_TASKS
from kombu_transport import safe_defaults
from tests.kombu_transport.lifecycle.failing_chord import Shop, failures
from tests.kombu_transport.lifecycle.support import WAIT_S, history_of
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow


def output_of(app, *words):
    return CliRunner().invoke(task_commands, [*words, "--url", app.conf.broker_url]).stdout


@pytest.mark.parametrize("acks_late", [False, True])
def test_rerun_of_failed_parts_completes_chord(app, client, start_worker, acks_late):
    app.conf.task_acks_late = acks_late
    shop = Shop(app)
    start_worker()
    result = shop.fail(client)
    (body,) = client.tasks.runs(TaskFilter(task_id=result.id))
    assert (body.task, body.state, body.queue) == ("lifecycle.total", "failure", "celery")
    assert (body.error, body.sent_ms, body.ran_s) == ("ChordError", None, None)
    assert result.parent.results[1].id in body.message
    with pytest.raises(PreconditionFailed, match="retrying the failed parts"):
        retry_task(client, result.id, Again(), "test")
    advice = output_of(app, "failures", "--task", "lifecycle.total")
    (hint,) = [line for line in advice.splitlines() if line.startswith("  failed parts")]
    assert f"task show {result.id}" in hint and "task retry" not in advice
    assert "Retries" not in output_of(app, "show", "--timeline", result.id)
    shop.broken = {4}
    assert run_again(client, TaskFilter())["sent"] == 2
    eventually(lambda: len(failures(client)) == 3, WAIT_S, "the second failure of one part")
    shop.settle()
    assert shop.bodies == []
    shop.broken = set()
    assert run_again(client, TaskFilter())["sent"] == 1
    assert history_of(client, result.id, 2) == ["failure", "success"]
    assert app.AsyncResult(result.id).get(timeout=WAIT_S) == 14
    assert shop.bodies == [[1, 2, 3, 8]]
    assert TaskLookup(client, result.id, lambda: None).read_history().state == "SUCCESS"
    assert "Retries of the failed parts succeeded" in output_of(
        app, "show", "--timeline", result.parent.id
    )


def test_repair_of_inner_chord_completes_enclosing_one(app, client, start_worker):
    shop = Shop(app)
    start_worker()
    inner = chord([shop.price.s(1), shop.price.s(2)], shop.total.s())
    result = chord([inner, shop.price.s(3)], shop.total.s())()
    assert history_of(client, result.id, 1) == ["failure"]
    eventually(lambda: failures(client), WAIT_S, "the failure")
    shop.broken = set()
    assert run_again(client, TaskFilter())["sent"] == 1
    assert history_of(client, result.id, 2) == ["failure", "success"]
    assert app.AsyncResult(result.id).get(timeout=WAIT_S) == 6
    assert shop.bodies == [[1, 2], [3, 3]]


def test_redriving_failed_parts_runs_chord_body_once(app, client, start_worker):
    safe_defaults(app, keep_failed=True)
    shop = Shop(app)
    start_worker()
    result = chord([shop.price.s(number) for number in (1, 2, 3, 4)], shop.total.s())()
    assert isinstance(result.get(timeout=WAIT_S, propagate=False), ChordError)
    eventually(lambda: len(failures(client)) == 2, WAIT_S, "both failures in the history")
    shop.broken = set()
    letters = client.browse(FAILED_TASKS).messages
    client.move_messages(FAILED_TASKS, [each.id for each in letters], "", "celery")
    assert history_of(client, result.id, 2) == ["failure", "success"]
    duplicate = {"raftmq_repairs_part": [result.parent.id, result.parent.results[1].id]}
    app.backend.repair_if_retried(type("Request", (), duplicate), 2)
    shop.settle()
    assert shop.bodies == [[1, 2, 3, 4]]


def test_part_retried_before_chord_finishes_prevents_failure(app, client, start_worker):
    shop = Shop(app)
    start_worker()
    slow = shop.price.s(1).set(countdown=600)
    result = chord([slow, shop.price.s(2)], shop.total.s())()
    eventually(lambda: failures(client), WAIT_S, "the failure")
    shop.broken = set()
    assert run_again(client, TaskFilter())["sent"] == 1
    shop.settle()
    client.wake_messages("celery", [client.browse("celery", "scheduled").messages[0].id])
    assert app.AsyncResult(result.id).get(timeout=WAIT_S) == 3
    assert shop.bodies == [[1, 2]]


def test_step_that_was_never_sent_cannot_be_rerun(app, client, start_worker):
    app.conf.result_extended = True
    shop = Shop(app)
    start_worker()
    result = (shop.price.s(2) | shop.double.s()).delay()
    eventually(result.ready, WAIT_S, "the state of the step")
    with pytest.raises(Refused, match="was never sent because an earlier task"):
        retry_task(client, result.id, Again(), "test")
    assert "failed: it was never sent" in output_of(app, "show", result.id)


def test_timeline_does_not_count_tasks_in_chord_body_as_parts(app, client, start_worker):
    shop = Shop(app)
    start_worker()
    body = group(shop.total.s(), shop.total.s(), shop.total.s() | shop.double.s())
    chord([shop.price.s(1), shop.price.s(3)], body)()
    eventually(lambda: len(list(client.tasks.runs(TaskFilter()))) == 6, WAIT_S, "all runs")
    part, _ = client.tasks.runs(TaskFilter(task="lifecycle.price"))
    shown = output_of(app, "show", "--timeline", part.group_id)
    assert "2 of 2 have finished. The chord body" in shown


def test_rerun_of_step_preceding_nested_chord_completes_outer_chord(app, client, start_worker):
    shop = Shop(app)
    start_worker()
    inner = chord([shop.double.s(), shop.double.s()], shop.total.s())
    result = chord([shop.price.s(2) | inner, shop.price.s(3)], shop.total.s())()
    assert history_of(client, result.id, 1) == ["failure"]
    eventually(lambda: failures(client), WAIT_S, "the failure")
    shop.broken = set()
    assert run_again(client, TaskFilter())["sent"] == 1
    assert history_of(client, result.id, 2) == ["failure", "success"]
    assert shop.bodies == [[4, 4], [8, 3]]
