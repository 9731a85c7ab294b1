"""Tests for the terminal output of a task's details."""

import pytest

from broker.cli.commands.task_as_text import task_text
from broker.client import TaskRun
from broker.tasks.lookup.details import TaskResult, TaskView


@pytest.mark.parametrize(
    ("status", "stored", "line"),
    [
        ("FAILURE", {"exc_type": "KeyError", "exc_message": []}, "error KeyError"),
        ("REVOKED", {"exc_type": "Revoked", "exc_message": ["expired"]}, "error Revoked: expired"),
        ("FAILURE", {"code": 7}, 'result {"code":7}'),
        ("SUCCESS", {"exc_type": "KeyError"}, 'result {"exc_type":"KeyError"}'),
    ],
)
def test_stored_exception_is_shown_as_an_error(status: str, stored: object, line: str) -> None:
    result = TaskResult(status=status, result=stored)
    lines = task_text(TaskView(task_id="a", found=[], state=status, result=result)).splitlines()
    assert [" ".join(each.split()) for each in lines[2:]] == [line]


def test_success_of_a_retry_is_not_attributed_to_the_failed_run() -> None:
    times = dict.fromkeys(("sent_ms", "begun_ms", "waited_s", "ran_s"))
    known = {"state": "failure", "error": "KeyError", "ended_ms": 1, "retries": 0}
    run = TaskRun(**dict.fromkeys(TaskRun.__struct_fields__, "") | times | known)
    result = TaskResult(status="SUCCESS", result=5)
    seen = TaskView(task_id="a", found=[], state="SUCCESS", result=result, runs=[run], again_id="b")
    lines = [" ".join(each.split()) for each in task_text(seen).splitlines()]
    at = lines.index("error KeyError")
    assert lines[at - 1] == "state succeeded in a retry, after this error"
