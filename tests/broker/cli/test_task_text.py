"""Tests for the terminal output of a task's details."""

from __future__ import annotations

import pytest

from broker.actions.tasks.show import TaskResult, TaskView
from broker.cli.commands.task_as_text import task_text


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
