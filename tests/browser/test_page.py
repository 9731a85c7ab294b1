"""Tests for common dashboard actions, in a real browser against three real nodes."""

import re
import time
from collections.abc import Iterator

import pytest

from broker.client import Client
from broker.errors import NotFound
from tests.browser.conftest import Open
from tests.browser.pages import NAMES, accessibility_violations, confirm, go, hide, settle
from tests.end_to_end.operations import TASK, publish
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.browser

PAGES = {
    "#/": "Overview",
    "#/queues": "Queues",
    "#/dead": "Dead letters",
    "#/tasks": "Tasks",
    "#/tasks?name=shop.pay": "shop.pay",
    "#/failures": "Failures",
    "#/schedule": "Schedule",
    "#/workers": "Workers",
    "#/locks": "Locks and caches",
    "#/locks?tab=waits": "Locks and caches",
    "#/locks?tab=deadlocks": "Locks and caches",
    "#/locks?tab=caches": "Locks and caches",
    "#/cluster": "Cluster",
    "#/cluster?tab=limits": "Cluster",
    "#/cluster?tab=policies": "Cluster",
    "#/cluster?tab=exchanges": "Cluster",
    "#/cluster?tab=users": "Cluster",
    "#/cluster?tab=audit": "Cluster",
}


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.url) as client:
        yield client


def test_every_page_renders_for_empty_cluster(open_page: Open) -> None:
    page = open_page(phone=True)
    for place, name in PAGES.items():
        go(page, place)
        page.get_by_role("heading", level=1, name=name, exact=True).wait_for()
        assert page.locator(".fault").all_inner_texts() == [], place
        wide = "document.documentElement.scrollWidth - window.innerWidth"
        assert page.evaluate(wide) <= 0, f"{place} is wider than a phone"


def test_overview_shows_message_chart_when_there_are_no_tasks(open_page: Open) -> None:
    page = open_page()
    page.get_by_text("No Celery task runs were recorded in the last hour.").wait_for()
    assert page.get_by_role("heading", name="Messages in all queues").bounding_box()["y"] < 500
    assert not page.get_by_role("combobox", name="Virtual host").is_visible()


@pytest.mark.parametrize("dark", [False, True], ids=["light", "dark"])
def test_pages_have_no_serious_accessibility_violations(
    open_page: Open, client: Client, dark: bool
) -> None:
    client.declare_queue("read")
    publish(client, "read", 3)
    assert accessibility_violations(open_page(dark=dark), (*PAGES, "#/queues/%2F/read"), dark) == {}


@pytest.mark.parametrize("kind", NAMES)
def test_untrusted_names_are_rendered_as_text(open_page: Open, client: Client, kind: str) -> None:
    name = NAMES[kind]
    client.declare_queue(name)
    publish(client, name, task=name)
    shown = name.replace("\u202e", "\\u202e")
    page = open_page("#/queues")
    page.get_by_role("link", name=shown, exact=True).click()
    page.get_by_role("heading", name=shown, exact=True).wait_for()
    page.locator("tbody").get_by_role("link", name=shown, exact=True).click()
    page.get_by_text("This message has been waiting for a worker").wait_for()
    assert page.get_by_role("heading", level=1).inner_text().split() == shown.split()
    assert page.title() == f"{shown} – RaftMQ"  # noqa: RUF001
    assert page.locator("main img, main script").count() == 0
    client.delete_queue(name)


def test_purge_asks_for_confirmation_with_message_count(open_page: Open, client: Client) -> None:
    client.declare_queue("purged")
    publish(client, "purged", 17)
    publish(client, "purged", 3, task="shop.tasks.mail")
    page = open_page("#/queues/%2F/purged?task=shop.tasks.pay")
    page.get_by_role("button", name="Delete all…").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_role("heading", name="Delete 17 ready messages?").wait_for()
    assert page.evaluate("document.activeElement.textContent") == "Cancel"
    page.keyboard.press("Enter")
    dialog.wait_for(state="detached")
    assert client.declare_queue("purged", passive=True)[1] == 20

    page.get_by_role("button", name="Delete all…").click()
    dialog.get_by_role("button", name="Delete 17").click()
    page.get_by_text("17 messages were deleted.").wait_for()
    assert client.declare_queue("purged", passive=True)[1] == 3
    page.get_by_text("No matching messages.").wait_for()

    page.get_by_label("Task", exact=True).fill("")
    page.get_by_role("button", name="Delete all…").click()
    button = dialog.get_by_role("button", name="Delete 3")
    assert button.is_disabled(), "a full purge requires typing the queue name"
    dialog.get_by_role("textbox").fill("purged")
    button.click()
    page.get_by_text("3 messages were deleted.").wait_for()


def test_selected_messages_can_be_moved_with_keyboard_only(open_page: Open, client: Client) -> None:
    client.declare_queue("from")
    client.declare_queue("to")
    publish(client, "from", 5)
    page = open_page("#/queues")
    press = page.keyboard.press
    page.get_by_role("link", name="from", exact=True).wait_for()
    press("/")
    page.keyboard.type("from")
    press("Escape")
    press("j")
    press("Enter")
    page.get_by_role("heading", name="from", exact=True).wait_for()
    page.locator("tbody tr").nth(4).wait_for()
    for key in "jxjx":
        press(key)
    page.get_by_role("button", name="Move 2…").focus()
    press("Enter")
    page.locator("button:focus", has_text="Cancel").wait_for()  # the dialog has opened
    page.get_by_label("Destination queue").focus()
    page.keyboard.type("to")
    press("Enter")
    page.get_by_text("2 messages were moved.").wait_for()
    assert client.declare_queue("to", passive=True)[1] == 2
    press("?")
    page.get_by_role("dialog", name="Keyboard shortcuts").wait_for()


def test_queue_page_supports_run_now_pause_resume_and_delete(
    open_page: Open, client: Client
) -> None:
    client.declare_queue("later")
    publish(client, "later", 2, not_before_ms=int(time.time() * 1000) + 3_600_000)
    page = open_page("#/queues/%2F/later")
    page.get_by_role("button", name="Run all now…").click()
    confirm(page, "Run 2 now")
    page.get_by_text("2 messages were queued for immediate delivery.").wait_for()
    assert client.declare_queue("later", passive=True)[1] == 2
    page.get_by_role("button", name="Pause…").click()
    confirm(page, "Pause queue")
    page.get_by_role("link", name="Queues", exact=True).click()
    page.locator("tr").filter(has_text="later").get_by_text("paused").wait_for()
    page.get_by_role("link", name="later", exact=True).click()
    page.get_by_role("button", name="Resume…").click()
    confirm(page, "Resume queue")
    page.get_by_text("Queue later was resumed.").wait_for()
    page.get_by_role("button", name="Delete queue…").click()
    page.get_by_text("2 messages in it will be lost.").wait_for()
    confirm(page, "Delete queue", "later")
    page.get_by_text("Queue later was deleted.").wait_for()
    page.get_by_role("heading", name="Queues", exact=True).wait_for()
    with pytest.raises(NotFound):
        client.declare_queue("later", passive=True)


def test_lock_can_be_broken_and_cache_cleared(open_page: Open, client: Client) -> None:
    lock = client.lock("stock/<b>17</b>", ttl=60.0)
    lock.acquire()
    client.cache("prices").put("tea", 1)
    page = open_page("#/locks")
    page.get_by_role("button", name="Break…").click()
    confirm(page, "Break lock", "stock/<b>17</b>")
    page.get_by_text("1 holder lost the lock stock/<b>17</b>.").wait_for()
    page.get_by_text("No matching locks.").wait_for()
    page.get_by_role("tab", name="Caches").click()
    page.get_by_role("button", name="Delete keys…").click()
    confirm(page, "Delete keys", "prices")
    page.get_by_text("1 key in prices was deleted.").wait_for()
    assert client.cache("prices").get("tea") is None


def test_policy_form_saves_only_valid_policies(open_page: Open, client: Client) -> None:
    client.declare_queue("<b>shadowed")
    page = open_page("#/cluster?tab=policies")
    page.get_by_role("button", name="New policy…").click()
    page.get_by_label("Name", exact=True).fill("short")
    page.get_by_label("Settings (JSON)").fill('{"no-such-setting": 1}')
    page.get_by_role("button", name="Save policy").click()
    page.get_by_role("alert").get_by_text("no-such-setting").wait_for()
    page.get_by_label("Settings (JSON)").fill('{"max-length": 7}')
    page.get_by_role("button", name="Save policy").click()
    page.get_by_text("Policy short is now in effect.").wait_for()
    (policy,) = client.inspect("policies")
    assert (policy["name"], policy["settings"]) == ("short", {"max-length": 7})
    page.get_by_role("button", name="New policy…").click()
    page.get_by_label("Name", exact=True).fill("unused")
    page.get_by_role("button", name="Save policy").click()
    warning = page.get_by_role("dialog").get_by_text("'unused' is shadowed by policy 'short'")
    assert "'<b>shadowed'" in warning.inner_text()
    client.delete_queue("<b>shadowed")
    client.delete_policy("unused")
    client.delete_policy("short")


def test_cluster_time_is_shown_if_browser_clock_differs(open_page: Open, client: Client) -> None:
    client.declare_queue("due")
    publish(client, "due", 1, not_before_ms=int(time.time() * 1000) + 3_600_000)
    page = open_page("#/schedule")
    page.get_by_role("columnheader", name="Due", exact=True).wait_for()
    page.evaluate("const now = Date.now; Date.now = () => now() + 300_000")
    page.get_by_role("columnheader", name="Due (cluster time:").wait_for()
    page.locator("tbody").get_by_role("link", name=TASK).click()
    page.get_by_text(re.compile(r"is scheduled for .* \(cluster time: \d\d:\d\d:\d\d\)")).wait_for()
    client.delete_queue("due")


def test_polling_preserves_focus_and_rows(open_page: Open, client: Client) -> None:
    client.declare_queue("steady")
    publish(client, "steady", 3)
    page = open_page("#/queues/%2F/steady")
    page.locator("tbody tr").nth(2).wait_for()
    page.keyboard.press("j")
    page.keyboard.press("j")
    page.evaluate("document.activeElement.marked = true")
    publish(client, "steady", 1)
    page.locator("tbody tr").nth(3).wait_for()
    assert page.evaluate("document.activeElement.marked")


def test_hidden_tab_stops_polling(open_page: Open) -> None:
    page = open_page("#/queues")
    settle(page)
    asked: list[str] = []
    page.on("request", lambda request: asked.append(request.url))
    hide(page)
    page.wait_for_timeout(300)
    asked.clear()
    page.wait_for_timeout(4500)
    assert asked == []
    page.evaluate("delete document.hidden; document.dispatchEvent(new Event('visibilitychange'))")
    eventually(lambda: page.wait_for_timeout(100) or asked, 5.0, "the page asks again")
