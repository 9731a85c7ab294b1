"""Where a task runs again whose result does not tell the exchange to which it was sent."""

from __future__ import annotations

import pytest

from broker.actions.tasks.new_task import TaskTarget, queue_for, target_of
from broker.actions.tasks.show import TaskResult
from broker.errors import Refused

KINDS = {"feeds": "topic", "celery": "direct", "all": "fanout"}
BINDINGS = [
    {"exchange": "celery", "routing_key": "celery", "queue": "celery"},
    {"exchange": "feeds", "routing_key": "feed.#", "queue": "feed_tasks"},
    {"exchange": "feeds", "routing_key": "*.import", "queue": ""},
    {"exchange": "all", "routing_key": "feed.import", "queue": "copies"},
]


def test_the_queue_is_found_by_its_binding() -> None:
    assert queue_for("celery", KINDS, BINDINGS, has_queue=True) == "celery"
    assert queue_for("feed.import", KINDS, BINDINGS, has_queue=False) == "feed_tasks"
    assert queue_for("own", KINDS, BINDINGS, has_queue=True) == "own"


@pytest.mark.parametrize(
    ("key", "has_queue", "said"),
    [("feed.import", True, "feed.import or feed_tasks"), ("gone", False, "leads to no queue")],
)
def test_no_task_goes_into_a_queue_by_chance(key: str, has_queue: bool, said: str) -> None:
    with pytest.raises(Refused, match=said):
        queue_for(key, KINDS, BINDINGS, has_queue=has_queue)


def test_the_result_or_somebody_tells_where() -> None:
    result = TaskResult(status="FAILURE", queue="feed.import")
    assert target_of(result, "") is None
    assert target_of(result, "other") == TaskTarget("", "other")
    told = TaskResult(status="FAILURE", queue="feed.import", exchange="feeds")
    assert target_of(told, "") == TaskTarget("feeds", "feed.import")
