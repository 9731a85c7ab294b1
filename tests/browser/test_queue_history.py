"""Tests for the charts of the queue history."""

import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.client import Client
from tests.browser.conftest import Open, sync_api
from tests.support.cluster import Cluster
from tests.support.queue_history import add_past_week

pytestmark = pytest.mark.browser

LINE_WITH_GAP = re.compile(r"^M[^M]*L[^M]*M[^M]*L")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), nodes=1) as cluster:
        cluster.wait_settled()
        add_past_week(cluster, "mail")
        with Client(cluster.url) as client:
            client.tasks.mark_deploy("3f2a1c", at_ms=int(1000 * time.time()) - 900_000)
        yield cluster


def test_queue_opens_with_filled_charts(open_page: Open, pictures: Path) -> None:
    page = open_page("#/queues/%2F/mail")
    for title in ("Ready messages", "Age of the oldest message", "Messages per second"):
        plot = page.get_by_role("group", name=title)
        sync_api.expect(plot.locator("path").first).to_have_attribute("d", LINE_WITH_GAP)
        plot.get_by_text("3f2a1c").wait_for()
    page.screenshot(path=pictures / "queue-history.png")
    page.get_by_role("button", name="Week").click()
    page.get_by_role("group", name="Ready messages").get_by_text("↑ 9K").wait_for()
    plot.hover(position={"x": 60, "y": 30})
    plot.get_by_role("status").get_by_text("peak in 2").wait_for()
    page.screenshot(path=pictures / "queue-week.png")


def test_queue_charts_fit_on_phone(open_page: Open, pictures: Path) -> None:
    page = open_page("#/queues/%2F/mail?since=24h", phone=True, dark=True)
    sync_api.expect(page.locator(".plot path").first).to_have_attribute("d", LINE_WITH_GAP)
    page.screenshot(path=pictures / "queue-phone.png")
    assert page.evaluate("document.documentElement.scrollWidth") <= 390


def test_overview_shows_week_and_queue_list_shows_depth(open_page: Open, pictures: Path) -> None:
    page = open_page("#/?since=7d")
    page.get_by_role("group", name="Ready messages").get_by_text("↑ 9K").wait_for()
    sync_api.expect(page.locator(".spark.depth path")).to_have_attribute("d", re.compile("z.*z"))
    page.screenshot(path=pictures / "queue-totals.png", full_page=True)
