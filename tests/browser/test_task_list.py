"""Tests for the tabs, filters and actions of the dashboard's task list."""

import re

import pytest

from tests.support.cluster import Cluster, eventually
from tests.support.hanging import TASK, HangingShop
from tests.support.task_situations import column, staged

pytestmark = pytest.mark.browser


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("task-list"), nodes=1) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture(scope="module")
def shop(cluster, tmp_path_factory):
    with HangingShop(cluster.url, tmp_path_factory.mktemp("shop")) as shop:
        yield shop


def tab(page, text):
    return page.get_by_role("tab").filter(has_text=re.compile(text))


def test_hung_task_is_found_and_terminated_from_running_tab(open_page, shop, pictures):
    with shop.pool_worker("prefork", task_acks_late=True):
        shop.run_normally("prefork")
        id = shop.hang("prefork", "read_socket")
        shop.send(TASK, queue="prefork")
        page = open_page("#/tasks")
        tab(page, r"Succeeded\s*100").wait_for()
        tab(page, r"Queued\s*1$").click()
        page.get_by_text("reserved").wait_for()
        tab(page, r"Running\s*1$").click()
        page.get_by_text("may be hung").wait_for()
        page.screenshot(path=pictures / "task-list-hung.png")
        page.get_by_role("link", name="Stack").click()
        page.get_by_text("ours.recv(1)").wait_for()
        page.go_back()
        page.get_by_role("button", name="Terminate…").click()
        page.get_by_text("sending its process SIGTERM").wait_for()
        page.get_by_role("button", name="Terminate", exact=True).click()
        page.get_by_text("No running tasks.").wait_for()
        assert shop.app.AsyncResult(id).get(timeout=20, propagate=False).args == ("terminated",)


def test_scheduled_task_is_run_now_and_revoked_on_phone(open_page, shop):
    id = shop.send("shop.later", "<b>", queue="idle", countdown=3600)
    page = open_page("#/tasks?state=scheduled&queue=idle", phone=True, dark=True)
    page.get_by_text("'<b>'").wait_for()
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    page.get_by_role("button", name="Run now…").click()
    page.get_by_role("button", name="Run now", exact=True).click()
    page.get_by_text("No matching scheduled tasks.").wait_for()
    tab(page, r"Queued\s*1$").click()
    page.get_by_role("button", name="Revoke…").click()
    page.get_by_role("button", name="Revoke", exact=True).click()
    eventually(lambda: not shop.client.find_tasks([id])[id], 10, "the task to be revoked")


def test_key_filter_paging_and_search_for_queued_task(open_page, shop):
    for number in range(120):
        key = "globex" if number == 3 else "acme"
        shop.send("shop.bulk", 9000 + number, queue="bulk", headers={"x-key": key})
    page = open_page("#/tasks?state=queued&queue=bulk")
    page.get_by_role("button", name="Show more").click()
    page.get_by_text("First 100 tasks").wait_for()
    page.get_by_role("link", name="globex").click()
    tab(page, r"Queued\s*1$").wait_for()
    assert page.get_by_label("Fairness key").input_value() == "globex"
    page = open_page("#/tasks?text=9119")
    page.get_by_role("button", name="Show 1 queued").click()
    page.get_by_role("link", name="shop.bulk").click()
    page.get_by_role("heading", name="shop.bulk").wait_for()


def test_overview_count_opens_its_tab(open_page, shop):
    for number in range(3):
        shop.send("shop.tomorrow", number, queue="tomorrow", countdown=86400)
    page = open_page()
    tiles = page.get_by_role("navigation", name="Tasks by state")
    tiles.get_by_role("link", name=re.compile(r"scheduled\s*3\b", re.IGNORECASE)).click()
    assert tab(page, r"Scheduled\s*3$").get_attribute("aria-selected") == "true"
    page.get_by_role("link", name="shop.tomorrow").nth(2).wait_for()


def test_phone_shows_every_tab_and_folds_unused_filters(open_page, pictures):
    page = open_page("#/tasks?state=failed", phone=True)
    tab(page, "All finished").wait_for()
    boxes = [each.bounding_box() for each in page.get_by_role("tab").all()]
    assert [0 <= box["x"] <= 390 - box["width"] for box in boxes] == [True] * 7
    assert not page.get_by_label("Fairness key").is_visible()
    page.screenshot(path=pictures / "task-list-phone.png")
    page.get_by_role("button", name="Filters").click()
    page.get_by_label("Fairness key").wait_for()
    open_page("#/tasks?state=failed&key=acme", phone=True).get_by_label("Fairness key").wait_for()


def test_dashboard_matches_table_of_task_situations(open_page, cluster, tmp_path):
    with staged(cluster.url.rstrip("/") + "/situations", tmp_path):
        page = open_page("#/dead?vhost=situations")

        def visit(query):
            page.goto(f"{cluster.nodes[0].http_url}/#/tasks?vhost=situations&{query}")

        queues = page.locator("tbody td:nth-child(5)")
        queues.first.wait_for()
        assert sorted(queues.all_inner_texts()) == sorted(column("dead_in").values())
        for id, badge in column("badge").items():
            visit(f"id={id}")
            page.locator(f"code.id:text-is('{id}')").wait_for()
            page.locator("dt:text-is('State') + dd").get_by_text(badge, exact=True).wait_for()
        words = {"unique": "after previous run", "unregistered": "no worker"}
        for id, listed in column("listed").items():
            state, _, detail = listed.partition(" ")
            tab_name = {
                "expired": "queued",
                "expired-before-eta": "scheduled",
                "revoked-prefetched": "queued",
                "dead-among-live": "queued",
            }.get(id, state)
            visit(f"state={tab_name}&text={id}")
            word = words.get(detail, detail or state)
            row = page.get_by_role("row").filter(has=page.locator(f"a[href*='id={id}&']"))
            row.locator(".word:visible").get_by_text(word, exact=True).wait_for()
