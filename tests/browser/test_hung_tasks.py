"""Tests for finding, inspecting and terminating a hung task in the dashboard."""

import pytest

from tests.support.cluster import Cluster
from tests.support.hanging import HangingShop

pytestmark = pytest.mark.browser

LINE = "ours.recv(1)  # raftmq://shop:***@db/ <b>"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("hung"), nodes=1) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture(scope="module")
def shop(cluster, tmp_path_factory):
    directory = tmp_path_factory.mktemp("shop")
    with HangingShop(cluster.url, directory) as shop, shop.pool_worker("prefork"):
        shop.run_normally("prefork")
        yield shop


LOOKS = [pytest.param(look, marks=pytest.mark.long) for look in ("dark", "phone")]


@pytest.mark.parametrize("look", ["light", *LOOKS])
def test_hung_task_is_terminated_in_three_clicks(open_page, shop, pictures, look):
    id = shop.hang("prefork", "read_socket")
    page = open_page(dark=look == "dark", phone=look == "phone")
    page.get_by_text(f"task {id} has been running").wait_for()
    page.screenshot(path=pictures / f"hung-overview-{look}.png")
    page.get_by_role("button", name="Terminate…").click()
    page.get_by_text("sending its process SIGTERM").wait_for()
    page.get_by_role("button", name="Cancel").click()
    page.get_by_role("link", name="Show stack").click()
    page.get_by_text(LINE).wait_for()
    page.screenshot(path=pictures / f"hung-stack-{look}.png", full_page=True)
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    page.get_by_role("button", name="Terminate…").click()
    page.get_by_text("sending its process SIGTERM").wait_for()
    page.screenshot(path=pictures / f"hung-terminate-{look}.png")
    page.get_by_role("button", name="Terminate", exact=True).click()
    page.get_by_text("The task was terminated").wait_for()
    assert shop.app.AsyncResult(id).get(timeout=20, propagate=False).args == ("terminated",)


@pytest.mark.long
def test_dialog_explains_that_pool_cannot_terminate(open_page, shop, pictures):
    with shop.pool_worker("threads") as worker:
        shop.hang("threads", "take_lock")
        page = open_page("#/workers")
        page.get_by_text("may be hung").wait_for()
        page.screenshot(path=pictures / "hung-workers.png")
        page.get_by_role("link", name="shop.sync").click()
        page.get_by_role("button", name="Show stack").click()
        page.get_by_text("lock.acquire()").wait_for()
        page.get_by_role("button", name="Terminate…").click()
        page.get_by_text("pool cannot terminate a task").wait_for()
        page.screenshot(path=pictures / "hung-threads.png")
        worker.kill()
