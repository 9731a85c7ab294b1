"""Tests for the tenants page and the actions on a fairness key."""

from pathlib import Path

import pytest

from broker.client import Client, Content
from broker.health.rules import UNCONSUMED_S
from broker.wire.task_ends import EndState
from tests.browser.conftest import Open
from tests.end_to_end.queues.tenants import LATER, fill, ready_by_key, record_runs
from tests.support.cluster import Cluster

pytestmark = pytest.mark.browser

NOISY = "<i>a&b?/#</i>"


def test_warning_leads_to_hold_in_three_clicks(
    open_page: Open, cluster: Cluster, pictures: Path
) -> None:
    with Client(cluster.url) as client:
        fill(client, "reports", {NOISY: 1500, "quiet": 4})
        channel = client.channel()
        channel.set_prefetch(1)
        channel.consume("reports")
        page = open_page()
        page.get_by_text("has >99% of the").wait_for(timeout=1000 * (UNCONSUMED_S + 20))
        page.screenshot(path=pictures / "tenant-warning.png")
        page.get_by_role("link", name="View tenant").click()
        page.get_by_role("button", name="Hold…").click()
        page.screenshot(path=pictures / "tenant-hold.png")
        page.get_by_role("button", name="Hold key").click()
        page.get_by_role("button", name="Release…").click()
        assert [each.waits_for for each in client.queue_keys("reports").keys] == ["hold", ""]
        page.get_by_role("button", name="Release key").click()
        page.get_by_role("button", name="Hold…").wait_for()
        assert client.queue_keys("reports").keys[0].held_until_ms is None


def test_limit_dialog_keeps_other_settings(open_page: Open, cluster: Cluster) -> None:
    with Client(cluster.url) as client:
        client.set_policy("limited", "^limited$", {"running-per-key": 3})
        fill(client, "limited", {"acme": 1})
        client.set_key("limited", "acme", weight=2)
        page = open_page("#/tenants?queue=limited")
        page.get_by_role("button", name="Limit…").click()
        page.get_by_label("Rate, such as").fill("fast")
        page.get_by_role("button", name="Save limits").click()
        page.get_by_role("alert").wait_for()
        page.get_by_label("Rate, such as").fill("60/m")
        page.get_by_role("button", name="Save limits").click()
        page.get_by_role("cell", name="3 at a time, 60/m, weight 2").wait_for()
        client.delete_policy("limited")
        page.get_by_role("cell", name="60/m, weight 2", exact=True).wait_for()


def test_empty_limit_dialog_only_removes_limits(open_page: Open, cluster: Cluster) -> None:
    with Client(cluster.url) as client:
        fill(client, "emptied", {"acme": 1})
        client.set_key("emptied", "acme", running=2)
        page = open_page("#/tenants?queue=emptied")
        page.get_by_role("button", name="Limit…").click()
        page.get_by_label("Concurrent tasks").fill("")
        page.get_by_role("button", name="Remove limits").click()
        page.get_by_text("Key acme now uses the queue's defaults.").wait_for()
        page.get_by_role("cell", name="2 at a time").wait_for(state="detached")
        page.get_by_role("button", name="Limit…").click()
        assert page.get_by_role("button", name="Save limits").is_disabled()


def test_key_is_purged_on_a_phone(open_page: Open, cluster: Cluster, pictures: Path) -> None:
    with Client(cluster.url) as client:
        fill(client, "phone", {"acme": 1200, "other": 2})
        client.hold_key("phone", "acme", 600)
        client.publish(Content({}, {"x-key": "acme"}, b""), routing_key="phone", options=LATER)
        page = open_page("#/tenants?queue=phone", phone=True, dark=True)
        page.get_by_role("table").wait_for()
        page.screenshot(path=pictures / "tenants-phone.png")
        assert page.locator(".scroll").evaluate("(box) => box.scrollWidth <= box.clientWidth")
        page.get_by_role("button", name="Purge…").first.click()
        confirm = page.get_by_role("button", name="Purge 1,201 messages")
        assert confirm.is_disabled()
        page.get_by_label("to continue").fill("acme")
        page.screenshot(path=pictures / "tenant-purge.png")
        confirm.click()
        page.get_by_text("1,201 messages were purged.").wait_for()
        assert ready_by_key(client, "phone") == {"other": 2, "acme": 0}


def test_keys_are_sorted_by_worker_time_and_link_to_tasks(
    open_page: Open, cluster: Cluster
) -> None:
    with Client(cluster.url) as client:
        record_runs(client, "busy", [("slow", EndState.FAILURE, 30), ("big", EndState.SUCCESS, 10)])
        fill(client, "busy", {"big": 5, None: 1})
    page = open_page("#/tenants?queue=busy")
    first = page.get_by_role("table").get_by_role("row").nth(1)
    assert first.get_by_role("link", name="5").get_attribute("href") == (
        "#/tasks?vhost=%2F&queue=busy&key=big&state=queued"
    )
    page.get_by_role("button", name="Worker time").click()
    first.get_by_role("cell", name="30 s 75%").wait_for()
    page.get_by_text("x-key header, which raftmq_scope does not set").wait_for()
