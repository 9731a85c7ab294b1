"""Tests that count the clicks needed to inspect and retry failed tasks."""

from pathlib import Path
from typing import Any

import pytest

from broker.client import Client, Outcome
from broker.client.queues.deliveries import Delivery
from tests.browser.conftest import Open
from tests.end_to_end.operations import TASK, publish
from tests.support.celery_worker import Worker
from tests.support.cluster import Cluster, eventually
from tests.support.results_app import app

pytestmark = pytest.mark.browser

MANY = 1000


class Clicks:
    """Clicks elements by role and name, and counts the clicks."""

    def __init__(self, page: Any) -> None:
        self.page, self.count = page, 0

    def on(self, role: str, name: str) -> None:
        self.page.get_by_role(role, name=name, exact=True).first.click()
        self.count += 1


def reject(client: Client, queue: str, count: int) -> None:
    """Consume `count` messages and reject them without requeuing."""
    channel, taken = client.channel(), []
    channel.set_prefetch(count)
    channel.consume(queue)
    while len(taken) < count:
        if isinstance(event := client.next_event(20.0), Delivery):
            taken.append(event)
    channel.settle(taken, Outcome.DROP)
    channel.close()


def test_traceback_is_reachable_in_three_clicks(
    open_page: Open, cluster: Cluster, tmp_path: Path
) -> None:
    with Client(cluster.url) as client:
        client.declare_queue("letters")
        client.set_policy(
            "dead", "^bills$", {"dead-letter-exchange": "", "dead-letter-routing-key": "letters"}
        )
    app.conf.update(broker_url=cluster.url, result_backend=cluster.url)
    settings = {"task_acks_on_failure_or_timeout": False, "result_backend": cluster.url}
    options = {
        "application": "tests.support.results_app",
        "queue": "bills",
        "configuration": settings,
    }
    with Worker(cluster.url, tmp_path, **options) as worker:
        worker.wait_ready()
        task = app.send_task("tests.support.results_app.fail", ("no <b>money</b>",), queue="bills")
        page = open_page()
        clicks = Clicks(page)
        clicks.on("link", "Dead letters")
        clicks.on("link", "tests.support.results_app.fail")
        clicks.on("link", "tests.support.results_app.fail")
        page.locator(".error").get_by_text("OwnError: ('no <b>money</b>', 7)").wait_for()
        assert clicks.count == 3
        page.get_by_role("link", name=task.id).click()
        page.get_by_role("button", name="Retry…").click()
        page.get_by_role("dialog").get_by_role("button", name="Retry").click()
        page.get_by_text("The task was retried").wait_for()
        page.wait_for_url(lambda url: task.id not in url)
        page.locator(".error").get_by_text("OwnError").wait_for()
        page.go_back()
        page.get_by_role("link", name="a new task").wait_for()
        page.get_by_role("button", name="Retry…").click()
        page.get_by_role("dialog").get_by_text("This task has already been retried.").wait_for()
        page.get_by_role("button", name="Retry anyway").click()
        page.wait_for_url(lambda url: task.id not in url)
        page.get_by_role("link", name="Workers", exact=True).click()
        page.get_by_text("w1@test").wait_for()


def test_thousand_dead_letters_are_requeued_in_five_clicks(
    open_page: Open, cluster: Cluster
) -> None:
    with Client(cluster.url) as client:
        client.declare_queue("dead")
        client.declare_queue(
            "orders",
            arguments={
                "x-dead-letter-exchange": "",
                "x-dead-letter-routing-key": "dead",
            },
        )
        publish(client, "orders", MANY)
        reject(client, "orders", MANY)
        count = lambda name: client.declare_queue(name, passive=True)[1]  # noqa: E731
        eventually(lambda: count("dead") == MANY, 30.0, "all are dead")
        page = open_page()
        clicks = Clicks(page)
        clicks.on("link", "Dead letters")
        clicks.on("button", "Redrive…")
        clicks.on("button", "Redrive 1,000")
        page.get_by_text("1,000 messages were redriven.").wait_for()
        assert clicks.count <= 5
        assert (count("dead"), count("orders")) == (0, MANY)

        # Repeat the action with the keyboard only.
        reject(client, "orders", 1)
        page.locator("tbody").get_by_role("link", name=TASK).wait_for()
        page.get_by_role("status").wait_for(state="detached")
        for key in ("j", "Tab", "Tab", "Tab", "Enter"):
            page.keyboard.press(key)
        page.get_by_role("button", name="Redrive it").wait_for()
        page.keyboard.press("Tab")
        page.keyboard.press("Enter")
        page.get_by_text("1 message was redriven.").wait_for()
        assert count("orders") == MANY
