"""Tests how the history records a task that stores `FAILURE` itself and raises `Ignore`."""

import pytest
from celery.exceptions import Ignore

from broker.actions.tasks.retry import Again, retry_task
from broker.client import TaskFilter
from tests.kombu_transport.lifecycle.failing_chord import Orders
from tests.kombu_transport.lifecycle.support import history_of

pytestmark = pytest.mark.slow

META = {"exc_type": "KeyError", "exc_module": "builtins", "exc_message": ["rate"]}


def test_last_stored_state_decides_whether_an_ignored_run_has_failed(app, client, start_worker):
    shop, actions = Orders(app, client), []

    def act(task):
        for action in actions:
            action(task)
        if actions:
            raise Ignore
        return 7

    def store(meta, state="FAILURE", id=None):
        return lambda task: task.update_state(id, state, meta)

    def mark(task):
        task.backend.mark_as_failure(task.request.id, OSError("disk"))

    def replace(task):
        task.replace(shop.price.s(1))

    kept = app.task(act, name="kept", bind=True, shared=False)
    private = app.task(act, name="private", bind=True, shared=False, keep_arguments=False)
    start_worker()
    for task, actions[:], expected in (
        (kept, [store(META, id="other")], None),
        (kept, [store(META), store(1, "SUCCESS")], None),
        (kept, [store(META), replace], None),
        (private, [store(META)], ("KeyError", "")),
        (kept, [mark], ("OSError", "disk")),
        (kept, [store(META)], ("KeyError", "rate")),
        (kept, [store({"step": 3})], ("Ignore", "{'step': 3}")),
    ):
        id = task.apply_async(link_error=shop.alert()).id
        shop.drain()
        history_of(client, id, 1)
        (run,) = client.tasks.runs(TaskFilter(task_id=id, task=task.name))
        assert run.state == ("failure" if expected else "ignored")
        assert not expected or (run.error, run.message) == expected
    assert not shop.called
    actions.clear()
    history_of(client, retry_task(client, id, Again(skip_errbacks=False), "test").task_id, 1)
    assert app.AsyncResult(id).result == 7
