"""Tests for routing a retried task whose result does not record its original exchange."""

import pytest

from broker.actions.tasks.new_task import TaskTarget, queue_for, retry_target
from broker.errors import Refused
from broker.tasks.lookup.details import TaskResult

KINDS = {"feeds": "topic", "celery": "direct", "all": "fanout"}
BINDINGS = [
    {"exchange": "celery", "routing_key": "celery", "queue": "celery"},
    {"exchange": "feeds", "routing_key": "feed.#", "queue": "feed_tasks"},
    {"exchange": "feeds", "routing_key": "*.import", "queue": ""},
    {"exchange": "all", "routing_key": "feed.import", "queue": "copies"},
]


def test_queue_is_found_through_binding() -> None:
    assert queue_for("celery", KINDS, BINDINGS, has_queue=True) == "celery"
    assert queue_for("feed.import", KINDS, BINDINGS, has_queue=False) == "feed_tasks"
    assert queue_for("own", KINDS, BINDINGS, has_queue=True) == "own"


@pytest.mark.parametrize(
    ("key", "has_queue", "said"),
    [("feed.import", True, "feed.import or feed_tasks"), ("gone", False, "routes to no queue")],
)
def test_ambiguous_or_unroutable_key_is_rejected(key: str, has_queue: bool, said: str) -> None:
    with pytest.raises(Refused, match=said):
        queue_for(key, KINDS, BINDINGS, has_queue=has_queue)


def test_retry_target_comes_from_result_or_explicit_queue() -> None:
    result = TaskResult(status="FAILURE", queue="feed.import")
    assert retry_target(result, "") is None
    assert retry_target(result, "other") == TaskTarget("", "other")
    told = TaskResult(status="FAILURE", queue="feed.import", exchange="feeds")
    assert retry_target(told, "") == TaskTarget("feeds", "feed.import")
