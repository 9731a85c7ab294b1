"""Tests for retrying and revoking tasks from the task list, and for wrapping their names."""

import pytest

from broker.client import Content
from broker.protocol import encode_content
from broker.wire.task_ends import EndState, KeptMessage, TaskEnd
from tests.browser.pages import confirm, expect, fits, go, headline, rows
from tests.browser.shop import Shop
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import Cluster

pytestmark = pytest.mark.browser

CART = "pretix.base.services.cart.add_items_to_cart"
LINES = """(element) => {
    const lines = new Map(), range = new Range();
    const texts = document.createTreeWalker(element, NodeFilter.SHOW_TEXT);
    for (let text; (text = texts.nextNode()); )
        for (let i = 0; i < text.length; i++) {
            range.setStart(text, i);
            range.setEnd(text, i + 1);
            const { bottom } = range.getBoundingClientRect();
            lines.set(bottom, (lines.get(bottom) ?? "") + text.data[i]);
        }
    return [...lines.values()];
}"""
COPY = "(element) => (getSelection().selectAllChildren(element), getSelection().toString())"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("selection"), nodes=1) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture
def vhost(tmp_path):
    return tmp_path.name


@pytest.fixture
def shop(cluster, tmp_path, vhost):
    with Shop(f"{cluster.url.rstrip('/')}/{vhost}", tmp_path) as shop:
        shop.client.declare_queue("q")
        yield shop


def record_failure(shop, id, name=CART):
    content = encode_content(Content({}, {"task": name, "id": id}, b"[[], {}, {}]"))
    kept = KeptMessage("", "q", 0, content)
    shop.client.tasks.record("q", TaskEnd(name, id, EndState.FAILURE, error="KeyError", kept=kept))


def button(page, name):
    return page.get_by_role("button", name=name, exact=True)


def checkbox(page, id):
    return page.locator(f"tr:has(a[href*='id={id}&'])").get_by_role("checkbox")


def test_selected_runs_are_retried_once_per_task(open_page, shop, vhost, pictures):
    for id in ("twice", "twice", "early", "spared", "recovered"):
        record_failure(shop, id)
    shop.client.tasks.record("q", TaskEnd(CART, "recovered", EndState.SUCCESS))
    page = open_page(f"#/tasks?vhost={vhost}")
    checkbox(page, "early").check()
    button(page, "Refresh").click()
    expect(button(page, "Retry selected…")).to_be_disabled()
    checkbox(page, "early").check()
    button(page, "Retry 1 selected…").click()
    confirm(page, "Retry 1")
    page.get_by_text("1 task was retried.").wait_for()
    expect(checkbox(page, "early")).not_to_be_checked()
    page.get_by_label("Select all").check()
    checkbox(page, "spared").uncheck()
    expect(page.locator("tr[aria-selected=true]")).to_have_count(4)
    page.screenshot(path=pictures / "selection-runs.png")
    button(page, "Retry 3 selected…").click()
    confirm(page, "Retry 3")
    for text in ("1 task was retried.", "1: already retried", "'recovered' has succeeded since"):
        page.get_by_role("dialog").get_by_text(text).wait_for()
    page.screenshot(path=pictures / "selection-skipped.png")
    confirm(page, "Close")
    go(page, f"#/tasks?vhost={vhost}&state=queued")
    expect(rows(page, "Tasks")).to_have_count(2)


def test_only_selected_tasks_are_revoked_while_list_changes(open_page, shop, vhost, pictures):
    ids = [shop.send(CART, number) for number in range(4)]
    page = open_page(f"#/tasks?vhost={vhost}&state=queued", phone=True, dark=True)
    checkbox(page, ids[3]).wait_for()
    page.keyboard.type("jxjxjx")
    button(page, "Revoke 3 selected…").wait_for()
    page.screenshot(path=pictures / "selection-phone-dark.png")
    assert fits(page)
    ids.append(shop.send(CART, 4))
    shop.client.revoke_tasks(ids[:1])
    button(page, "Revoke 2 selected…").press("Enter")
    shop.client.revoke_tasks(ids[1:2])
    checkbox(page, ids[1]).wait_for(state="hidden")
    page.screenshot(path=pictures / "selection-revoke-phone-dark.png")
    confirm(page, "Revoke 2")
    page.get_by_text("1: already finished or revoked").wait_for()
    page.get_by_text("1 task was revoked.").wait_for()
    confirm(page, "Close")
    checkbox(page, ids[2]).wait_for(state="hidden")
    assert [checkbox(page, id).count() for id in ids] == [0, 0, 0, 1, 1]


@pytest.mark.parametrize(
    ("name", "separator"),
    [(CART, "."), ("send_reminders_for_unpaid_orders_of_every_organizer", "_")],
    ids=["dots", "underscores"],
)
def test_names_wrap_at_separators(open_page, shop, vhost, pictures, name, separator):
    def check(element, place):
        *broken, _ = element.evaluate(LINES)
        page.screenshot(path=pictures / f"names-{place}-{name[:4]}.png")
        assert {line[-1] for line in broken} == {separator}, (place, broken)
        assert element.evaluate(COPY) == name
        assert fits(page)

    record_failure(shop, "a", name)
    page = open_page(f"#/?vhost={vhost}", phone=True)
    check(headline(page, "1 of 1 run failed").locator("bdi", has_text=name), "warning")
    check(rows(page, "Task names").locator(".name bdi").first, "statistics")
    headline(page, "1 of 1 run failed").get_by_role("button", name="Retry 1…").click()
    check(page.locator("dialog b"), "dialog")
    go(page, f"#/tasks?vhost={vhost}")
    check(page.locator(".run .name bdi"), "list")
    page.get_by_role("link", name=name).click()
    check(page.get_by_role("heading", name=name), "heading")
    expect(button(page, "Retry…")).not_to_have_class("main")


def test_retry_resumes_unless_start_over_is_checked(open_page, shop, vhost, tmp_path, pictures):
    application = "tests.kombu_transport.app.resumable_app"
    with Worker(shop.url, tmp_path, pool="solo", application=application):
        page = open_page(dark=True)
        # The dialog opens from the task's page, and then from its row in the list.
        for field, start_over, items in (("id", False, "0112"), ("task_id", True, "01012")):
            (tmp_path / f"{field}.1").write_text("fail")
            (id,) = shop.run(("export", str(tmp_path / field), 3))
            runs = shop.runs()
            go(page, f"#/tasks?vhost={vhost}&{field}={id}")
            button(page, "Retry…").click()
            page.get_by_text("resumes from the last checkpoint").wait_for()
            page.get_by_label("Start over").set_checked(start_over)
            expect(page.get_by_text("runs from the start")).to_have_count(int(start_over))
            page.screenshot(path=pictures / f"retry-{'start-over' if start_over else 'resume'}.png")
            confirm(page, "Retry")
            page.get_by_role("dialog").wait_for(state="detached")
            shop.wait_for(runs + 1)
            assert "".join(line[0] for line in lines_of(tmp_path / field)) == items
