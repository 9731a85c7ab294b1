"""Tests for muting and unmuting warnings in the dashboard."""

import pytest
from click.testing import CliRunner

from broker.cli import cli
from tests.browser.shop import Shop
from tests.support.celery_worker import Worker
from tests.support.cluster import Cluster, eventually
from tests.support.receiver import Receiver

pytestmark = pytest.mark.browser

PAY = "shop.orders.pay"
FAST = {"RAFTMQ_WEBHOOK_CHECK_MS": "30", "no_proxy": "*"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("mutes"), nodes=1, settings=FAST) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture(scope="module")
def shop(cluster, tmp_path_factory):
    with Shop(cluster.url, tmp_path_factory.mktemp("shop")) as shop, shop.worker():
        shop.run(*((PAY, order) for order in range(6)))
        for queue in ("mail", "reports"):
            arguments = {"x-dead-letter-exchange": "none", "x-message-ttl": 1}
            shop.client.declare_queue(queue, arguments=arguments)
            shop.client.publish(b"", routing_key=queue)
        yield shop


@pytest.mark.parametrize(
    "look", ["phone", *(pytest.param(each, marks=pytest.mark.long) for each in ("light", "dark"))]
)
def test_warnings_are_muted_and_unmuted(open_page, shop, pictures, look):
    page = open_page(dark=look == "dark", phone=look == "phone")
    warnings = page.get_by_role("region", name="Health checks").get_by_role("listitem")
    table = page.get_by_role("table", name="Muted warnings")
    warnings.filter(has_text=PAY).get_by_role("button", name="Mute…").click()
    page.get_by_label("Duration").fill("2h")
    page.screenshot(path=pictures / f"mute-dialog-{look}.png")
    page.get_by_role("button", name="Mute warning").click()
    table.get_by_text("has been failing").wait_for()
    warnings.filter(has_text="fail").wait_for(state="detached")

    warnings.filter(has_text="2 dead letters").get_by_role("button", name="Mute…").click()
    page.get_by_label("Applies to").select_option("queue reports")
    page.get_by_role("button", name="Mute warning").click()
    table.get_by_text("1 dead letter in queue 'reports'").wait_for()
    warnings.filter(has_text="1 dead letter in queue 'mail'").wait_for()
    page.screenshot(path=pictures / f"muted-{look}.png")
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")

    for name in ("reports", PAY):
        table.get_by_role("row").filter(has_text=name).get_by_role("button").click()
        page.get_by_role("button", name="Unmute warning").click()
        warnings.filter(has_text=name).wait_for()
    assert table.count() == 0


def test_muting_a_lost_worker_does_not_hide_the_next(open_page, cluster, pictures, tmp_path):
    def lose_worker(name):
        options = {"broker_transport_options": {"session_grace": 0.5}}
        with Worker(cluster.url, tmp_path, name=name, configuration=options) as worker:
            worker.wait_ready()
            worker.kill()
        text = f"{name[-3:]}@test disconnected"
        eventually(lambda: text in str([each.message for each in receiver.requests]), 30, text)

    page = open_page(phone=True)
    warnings = page.get_by_role("region", name="Health checks").get_by_role("listitem")
    with Receiver() as receiver:
        CliRunner().invoke(cli, ["webhook", "set", "--url", cluster.url], input=receiver.url)
        lose_worker("<b>one")
        warnings.filter(has_text="<b>one").get_by_role("button", name="Mute…").click()
        page.get_by_text("Only worker <b>one@test is muted.").wait_for()
        page.screenshot(path=pictures / "mute-worker.png")
        page.get_by_label("Applies to").select_option(index=1)
        page.get_by_text("Every worker in virtual host / is muted").wait_for()
        page.get_by_label("Applies to").select_option(index=0)
        page.get_by_role("button", name="Mute warning").click()
        warnings.filter(has_text="<b>one").wait_for(state="detached")
        lose_worker("two")
        warnings.filter(has_text="Worker two@test disconnected").wait_for()
    page.get_by_role("table", name="Muted warnings").get_by_role("button").click()
    page.get_by_role("button", name="Unmute warning").click()
    warnings.filter(has_text="<b>one").wait_for()
