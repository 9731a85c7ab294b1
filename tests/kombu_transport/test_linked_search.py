"""Tests of searching the queues for real workflows, which no worker runs."""

import pytest
from celery import Celery, chain, chord, group

from broker.actions.tasks.show_timeline import ShowStages, ShowTimeline, read_timeline_and_stages
from broker.client import Client
from broker.tasks.workflow.history import SearchBudget
from broker.tasks.workflow.queues import QueueReader
from broker.tasks.workflow.status import read_status
from broker.wire.linked import LinkedPage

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
    first, last, *steps = (app.signature("linked.step").set(task_id=f"step-{n}") for n in range(12))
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


def test_timeline_and_stages_read_the_members_of_a_chord_once(app, client, monkeypatch):
    id = chord([app.signature("part") for _ in range(300)], app.signature("total")).delay().id
    timeline, stages = ShowTimeline(id).act(client), ShowStages(id).act(client)
    search, read = client._find_linked, []

    def count(*arguments):
        pages = search(*arguments)
        read.extend(each for page in pages for each in page.messages)
        return pages

    monkeypatch.setattr(client, "_find_linked", count)
    story, workflow = read_timeline_and_stages(client, id, 20)
    assert 300 <= len(read) < 400
    assert (story.header.size, story.gaps) == (timeline.header.size, timeline.gaps) == (300, [])
    assert workflow.states == stages.states == {"waiting": 300, "not_sent": 1}


def test_stages_are_shown_if_the_index_catches_up_meanwhile(app, client, monkeypatch):
    id = (app.signature("first") | app.signature("last")).delay().id
    search, behind = client._find_linked, [[LinkedPage([], None, 0, 0, 0)]] * 2
    monkeypatch.setattr(client, "_find_linked", lambda *a: behind.pop() if behind else search(*a))
    _, stages = read_timeline_and_stages(client, id, 20)
    assert stages.states == {"waiting": 1, "not_sent": 1}
