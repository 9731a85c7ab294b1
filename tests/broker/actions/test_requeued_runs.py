"""Tests of the timeline of a task whose message is delivered several times."""

import pytest

from broker.tasks.workflow.summaries import events_of
from broker.tasks.workflow.traces import Trace, in_order
from broker.tasks.workflow.views import TaskLine


@pytest.mark.parametrize("sent_ms", [900, 1000, 1100])
@pytest.mark.parametrize("state", ["crashed", "interrupted", "hold"])
def test_redelivery_is_not_sent_again_and_waits_since_its_requeue(state, sent_ms):
    task = {"task_id": "1", "task": "export", "queue": "q", "worker": "w"}
    first = TaskLine(**task, state=state, sent_ms=1000, begun_ms=2000, ended_ms=60_000)
    last = TaskLine(**task, state="success", sent_ms=sent_ms, begun_ms=90_000, ended_ms=95_000)
    lines = [each.line for each in in_order([Trace(last), Trace(first)])]
    events = list(events_of(lines, lambda _: "", 100_000))
    assert [each.at_ms for each in events] == [1000, 2000, 60_000, 90_000, 95_000]
    assert events[3].text.startswith("started on w after waiting 30")
