"""Tests for messages that are settled while a timeline is being built.

A timeline reads messages before runs, so a message may be settled between the two reads.
"""

import pytest

from broker.tasks.model.status import Evidence, Source, Status
from broker.tasks.workflow.traces import Trace, is_settled
from broker.tasks.workflow.views import TaskLine

SENT_MS, SEEN_MS = 1_000, 60_000
# Nodes estimate publish times, so a message and its run may differ.
RUNNING = Trace(
    TaskLine(task_id="a", state="running", sent_ms=SENT_MS - 300),
    evidence=Evidence(Source.MESSAGE, Status.RUNNING, SENT_MS, SEEN_MS),
)


def run(state: str, retries: int = 0, ended_ms: int = SEEN_MS + 5) -> Trace:
    return Trace(
        TaskLine(task_id="a", state=state, sent_ms=SENT_MS, retries=retries, ended_ms=ended_ms)
    )


@pytest.mark.parametrize(
    ("runs", "expected"),
    [
        ([], False),
        ([run("success")], True),
        ([run("failure", ended_ms=SENT_MS + 5)], False),  # a dead letter was requeued
        ([run("crashed")], False),  # the same message is redelivered
        ([run("retry"), run("failure", retries=1)], True),
        ([run("failure", retries=1)], False),  # the retry finished before the original run
    ],
)
def test_message_counts_as_settled_only_if_its_current_run_has_finished(runs, expected):
    assert is_settled(RUNNING, runs) is expected
