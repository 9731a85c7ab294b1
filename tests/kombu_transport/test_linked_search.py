"""Tests that real workflows are found although a node cannot parse their messages."""

import pytest
from celery import Celery, chain, chord, group

from broker.actions.tasks.show_timeline import ShowTimeline
from broker.client import Client
from broker.tasks.workflow.history import SearchBudget
from broker.tasks.workflow.queues import QueueReader
from broker.tasks.workflow.status import read_status

pytestmark = pytest.mark.slow


@pytest.fixture
def app(single, tmp_path):
    url = f"{single.url.rstrip('/')}/{tmp_path.name}"
    with Celery(broker=url, backend=url, set_as_current=False) as app:
        yield app


@pytest.fixture
def client(app):
    with Client(app.conf.broker_url) as client:
        yield client


@pytest.mark.parametrize("shape", ["long chain", "group", "chord"])
def test_step_that_a_compressed_message_does_not_list_is_found(app, client, shape):
    app.conf.task_compression = "gzip"
    first, last, *steps = (app.signature("step").set(task_id=f"step-{n}") for n in range(12))
    middle = {"long chain": steps, "group": [group(steps, app=app)]}.get(shape)
    chain(first, *(middle or [chord(steps, last, app=app)]), app=app).delay()
    assert "has not been sent" in ShowTimeline("step-6").act(client).sentence
    assert read_status(client, "step-6").state == "queued"


@pytest.mark.parametrize("setting", [{"task_compression": "gzip"}, {"task_serializer": "pickle"}])
def test_task_that_polls_for_a_chord_is_found(app, client, tmp_path, setting):
    app.conf.update(setting, result_backend=f"file://{tmp_path}")
    body = chord([app.signature("part"), app.signature("part")], app.signature("total")).delay()
    reader = QueueReader(client, SearchBudget())
    for found in (reader.leading_to(body.id), reader.linked([body.parent.id])):
        assert "celery.chord_unlock" in {each.task for each in found}
