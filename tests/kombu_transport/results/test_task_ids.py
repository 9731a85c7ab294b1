"""Tests that a worker survives task messages with invalid ids."""

import logging

import pytest

from tests.kombu_transport.results.support import app_at
from tests.support.ports import free_port


@pytest.mark.parametrize("id", [None, "", 7, ["a"], "x" * 600])
def test_result_with_invalid_task_id_is_logged_and_not_stored(
    id: object, caplog: pytest.LogCaptureFixture
) -> None:
    """No node is running, so an attempt to store the result would raise."""
    backend = app_at(free_port(), connect_timeout=0.1, retry_policy={"max_retries": 0}).backend
    with caplog.at_level(logging.ERROR):
        backend.mark_as_failure(id, ValueError("no task"))
    assert "cannot store the result of a task: " in caplog.text
