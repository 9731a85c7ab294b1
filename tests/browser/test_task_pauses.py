"""Tests for pausing and resuming a task name in the dashboard."""

import pytest

from tests.browser.shop import Shop
from tests.support.cluster import Cluster

pytestmark = pytest.mark.browser

PAY, PACK = "shop.orders.pay", "shop.orders.pack"
TABLE = "Paused and waiting tasks"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("pauses"), nodes=1) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture(scope="module")
def shop(cluster, tmp_path_factory):
    with Shop(cluster.url, tmp_path_factory.mktemp("shop")) as shop, shop.worker():
        yield shop


def test_failing_task_is_paused_and_resumed_at_rate(open_page, shop, pictures):
    shop.run((PAY, 1), (PAY, 2))
    page = open_page("#/failures")
    page.get_by_role("button", name="Pause…").click()
    page.get_by_role("button", name="Pause task").click()
    page.get_by_role("button", name="Resume…").wait_for()
    page.screenshot(path=pictures / "paused-failures.png")
    for order in range(5):
        shop.send(PAY, order, "EUR")

    page.get_by_role("link", name=PAY).click()
    page.get_by_role("table", name=TABLE).get_by_role("button", name="Resume…").click()
    page.get_by_label("Rate per queue").fill("1/h")
    page.get_by_role("button", name="Resume task").click()
    page.get_by_role("cell", name="Resuming at 1/h per queue").wait_for()
    page.screenshot(path=pictures / "paused-resuming.png")
    page.get_by_role("button", name="Change rate…").click()
    page.get_by_role("button", name="Resume task").click()
    shop.wait_for(7)
    assert shop.client.paused_tasks() == []


@pytest.mark.long
def test_pages_explain_why_tasks_are_set_aside(open_page, shop, pictures):
    shop.run((PACK, 1))
    shop.client.pause_task(PACK)
    for name in (PACK, PACK, PACK, "shop.new", "shop.new"):
        shop.send(name, 1)
    page = open_page()
    page.get_by_text("2 shop.new tasks are waiting; no worker has registered").wait_for()
    page.get_by_role("table", name=TABLE).get_by_role("cell", name="3", exact=True).wait_for()
    page.screenshot(path=pictures / "paused-overview.png", full_page=True)

    page = open_page("#/queues/%2F/celery?state=scheduled", dark=True)
    page.get_by_role("cell", name="Paused", exact=True).first.wait_for()
    page.get_by_role("table", name=TABLE).get_by_role("button", name="Resume…").wait_for()
    assert page.get_by_text("After the previous run").count() == 0
    page.screenshot(path=pictures / "paused-queue.png", full_page=True)

    page = open_page("#/tasks?name=pack", phone=True)
    page.get_by_role("table", name=TABLE).get_by_role("button", name="Resume…").wait_for()
    page.screenshot(path=pictures / "paused-name.png")
