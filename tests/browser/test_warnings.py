"""Tests that the overview stays readable when it has many warnings."""

import pytest

from broker.client import Client
from broker.wire.task_ends import CRASH_ERROR, EndState, TaskEnd
from tests.browser.conftest import sync_api
from tests.browser.pages import rows
from tests.support.cluster import Cluster

pytestmark = pytest.mark.browser

expect = sync_api.expect


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path / "cluster", nodes=1) as cluster:
        cluster.wait_settled()
        yield cluster


def record(cluster, task, state, error, count):
    with Client(cluster.url) as client:
        for number in range(count):
            end = TaskEnd(task, f"{task}-{state}-{number}", state, error=error, message="It broke.")
            client.tasks.record("celery", end)


def test_crashing_task_has_one_warning_and_counts_in_task_table(open_page, cluster, pictures):
    record(cluster, "shop.resize", EndState.RETRY, CRASH_ERROR, 16)
    page = open_page()
    expect(rows(page, "Task names")).to_contain_text("16 crashed")
    expect(rows(page, "Task names")).to_contain_text("Its process crashed")
    record(cluster, "shop.resize", EndState.FAILURE, CRASH_ERROR, 2)
    page = open_page()
    rows(page, "Failures by cause").get_by_role("button", name="Retry 2…").wait_for()
    expect(page.locator(".findings li")).to_contain_text(["shop.resize has crashed"])
    expect(page.locator(".findings li")).to_have_count(1)
    record(cluster, "shop.pay", EndState.FAILURE, "KeyError", 1)
    page = open_page()
    expect(page.locator(".findings li").last).to_contain_text("with KeyError: It broke.")
    assert ".." not in page.locator(".findings").inner_text()
    page.screenshot(path=pictures / "crashing.png", full_page=True)


def test_further_warnings_are_folded_so_that_counts_fit_a_phone(open_page, cluster, pictures):
    for name in ("pay", "pack", "ship", "mail", "bill"):
        record(cluster, f"shop.{name}", EndState.FAILURE, "KeyError", 6)
    page = open_page(phone=True)
    more = page.get_by_role("button", name="2 more")
    more.wait_for()
    expect(page.locator(".findings").get_by_role("button", name="Retry 6…")).to_have_count(3)
    page.screenshot(path=pictures / "folded-phone.png")
    tiles = page.locator(".tiles a").first.bounding_box()
    assert tiles["y"] + tiles["height"] < page.locator(".sections").bounding_box()["y"]
    more.click()
    expect(page.locator(".findings li")).to_have_count(5)
