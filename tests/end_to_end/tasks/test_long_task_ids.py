"""Tests that failed tasks can be retried even if their IDs are too long for the history."""

import pytest

from broker.client import TaskFilter, run_again
from tests.end_to_end.tasks.shop import PAY, Shop, shop  # noqa: F401

pytestmark = pytest.mark.slow

LONG_IDS = {"300 bytes": "x" * 300, "400 bytes in 200 characters": "é" * 200, "no key": "x" * 600}


@pytest.mark.parametrize("name", LONG_IDS)
def test_tasks_with_long_ids_are_retried_by_filter(shop: Shop, name: str) -> None:  # noqa: F811
    orders = {}
    for id in (f"{LONG_IDS[name]}-a", f"{LONG_IDS[name]}-b", f"short {name}"):
        orders |= shop.failed(name, task_id=id, ignore_result=True)
    shop.fix_orders()
    assert run_again(shop.client, TaskFilter(key=name))["sent"] == 3
    runs = shop.ended(6, key=name)
    assert sorted(run.arguments for run in runs if run.state == "success") == [
        f"({order},)" for order in orders.values()
    ]
    assert run_again(shop.client, TaskFilter(key=name))["already"] == 3


def test_queued_task_with_long_id_is_not_retried(shop: Shop) -> None:  # noqa: F811
    id = "y" * 300
    shop.failed("queued", task_id=id)
    shop.app.send_task(PAY, (1,), task_id=id, countdown=3600)
    assert run_again(shop.client, TaskFilter(key="queued"))["already"] == 1
    assert shop.json("task", "show", id)["task_id"] == id
    assert "has been queued or run again" in shop.cli_output("task", "retry", id, code=1)
