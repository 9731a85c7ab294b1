"""Tests that the overview follows an incident to its end: retries, crash loops and warnings."""

import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from broker.client import Client, Content
from broker.protocol import encode_content
from broker.wire.queues import FAILED_TASKS, task_key
from broker.wire.task_ends import EndState, KeptMessage, TaskEnd
from tests.browser.conftest import sync_api
from tests.browser.pages import PACK, PAY, accessibility_violations, headline, rows
from tests.browser.shop import Shop
from tests.kombu_transport.lifecycle.crashing_workers import restart_until, worker_for
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.browser

expect = sync_api.expect


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path / "cluster", nodes=1) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture
def shop(cluster, tmp_path):
    with Shop(cluster.url, tmp_path) as shop:
        yield shop


def capture(open_page, pictures, name, text):
    """Check and photograph the overview on a desktop and, in dark mode, on a phone."""
    for phone in (False, True):
        page = open_page(phone=phone, dark=phone)
        page.get_by_text(text).locator("visible=true").first.wait_for()
        page.screenshot(path=pictures / f"{name}{'-phone' * phone}.png", full_page=True)
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
        assert not accessibility_violations(page, ("#/",), phone)
        page.close()


def test_expected_errors_are_listed_but_raise_no_warning(cluster, open_page, pictures):
    with Client(cluster.url) as client:
        client.declare_queue("q")
        for id in map(str, range(12)):
            content = encode_content(Content({}, {"task": PAY, "id": id}, b"[[], {}, {}]"))
            kept = KeptMessage("", "q", 0, content)
            end = TaskEnd(PAY, id, EndState.EXPECTED, error="SoldOut", kept=kept)
            client.tasks.record("q", end)
    page = open_page()
    expect(page.get_by_text("with no failures")).to_be_visible()
    page.evaluate("location.hash = '#/tasks?state=expected'")
    expect(page.locator(".word.plain", has_text="expected error")).to_have_count(12)
    page.screenshot(path=pictures / "expected-errors.png", full_page=True)
    page.get_by_role("button", name="Retry all…").click()
    page.get_by_role("button", name="Retry 12", exact=True).click()
    expect(page.get_by_text("12 tasks were retried")).to_be_visible()


def retry(page, count):
    page.locator(".headline").get_by_role("button", name=f"Retry {count}…").click()
    page.get_by_role("button", name=f"Retry {count}", exact=True).click()


def test_failures_are_resolved_after_successful_retries(open_page, shop, pictures):
    with shop.worker():
        shop.run(*((PAY, n, "EUR" if n > 5 else "") for n in range(19)))
        page = open_page()
        retry(page, 6)
        headline(page, "has been failing").get_by_text("6 failed again").wait_for()
        expect(page.locator(".main")).to_have_text(["View example"])
        capture(open_page, pictures, "failed-again", "6 failed again")
        shop.fixed.touch()
        retry(page, 6)
        headline(page, "Resolved: 12 runs failed").wait_for()
        expect(rows(page, "Failures by cause")).to_contain_text(re.compile("Resolved.*6 succeeded"))
        expect(page.get_by_role("button", name=re.compile("^Retry"))).to_have_count(0)
        expect(page.locator(".headline")).to_have_count(1)
        shop.run((PACK, 1))
        headline(page, f"(12 resolved), 1 of them in {PACK}").wait_for()
        expect(page.locator(".main")).to_have_text(["View example"])
        capture(open_page, pictures, "resolved", "(12 resolved)")


def test_unchecked_runs_are_checked_on_request(open_page, shop):
    ends = [TaskEnd(PAY, str(id), EndState.FAILURE, error="KeyError") for id in range(1200)]
    with ThreadPoolExecutor(32) as pool:
        list(pool.map(lambda end: shop.client.tasks.record("celery", end), ends))
    cause = rows(open_page("#/failures"), "Failures by cause")
    expect(cause).to_contain_text("200 not checked")
    cause.get_by_role("button", name="Check all").click()
    expect(cause).to_contain_text("Not retried")


@pytest.mark.parametrize("victim", ["process", "worker"])
def test_crash_loop_is_paused_and_revoked_from_overview(
    open_page, cluster, shop, tmp_path, pictures, victim
):
    pool = "prefork" if victim == "process" else "solo"
    result = shop.app.send_task("crash", (str(tmp_path / "runs"),))
    page = open_page()
    warning = headline(page, re.compile("crash (has crashed|may be crashing workers)"))
    with worker_for(cluster.url, tmp_path, pool, crash_limit=1000) as worker:
        restart_until(worker, warning.count)
        capture(open_page, pictures, f"crash-{victim}", "Revoke…")
        spark = rows(page, "Task names").locator(".spark")
        expect(spark.locator(".retried")).to_have_attribute("d", re.compile("M"))
        expect(spark.locator(".succeeded")).to_have_attribute("d", "")
        warning.get_by_role("button", name="Pause…").click()
        page.get_by_role("button", name="Pause task").click()
        restart_until(worker, lambda: is_set_aside(shop))
        warning.get_by_role("button", name="Revoke…").click()
        page.get_by_role("button", name="Revoke 1", exact=True).click()
        eventually(lambda: result.state == "REVOKED", 30, "the revocation")
        expect(warning.get_by_role("button", name="Revoke…")).to_have_count(0)
        warning.get_by_role("link", name="View crashes").click()
        page.get_by_role("table").get_by_text("crashed").locator("visible=true").first.wait_for()


def test_crash_loop_revocation_keeps_calls_at_crash_limit(open_page, shop):
    client, queues = shop.client, {"a": "loop", "b": "loop", "c": FAILED_TASKS, "d": FAILED_TASKS}
    for id, queue in queues.items():
        client.declare_queue(queue)
        content = Content({}, {"task": PAY, "id": id}, b"[]")
        client.publish_nowait(content, routing_key=queue, options={"key": task_key(id)})
        for _ in range(2):
            client.tasks.record("loop", TaskEnd(PAY, id, EndState.RETRY, error="WorkerLostError"))
    page = open_page()
    revoke = headline(page, "has crashed 8 times").get_by_role("button", name="Revoke…")
    revoke.click()
    page.get_by_role("button", name="Revoke 2", exact=True).click()
    page.get_by_text("2 calls were revoked.").wait_for()
    expect(revoke).to_have_count(0)
    assert [id for id, found in client.find_tasks(queues).items() if found] == ["c", "d"]


def is_set_aside(shop):
    return any(each.get("set_aside") for each in shop.client.inspect("queues"))


def test_queue_warning_has_button_instead_of_command(open_page, shop, pictures):
    shop.send(PAY, 1)
    shop.client.pause_queue("celery")
    page = open_page()
    warning = page.locator(".findings li").filter(has_text="paused")
    warning.locator(".icon").wait_for(timeout=60_000)
    assert "raftmq" not in warning.inner_text()
    capture(open_page, pictures, "queue-warning", "View queue")
    warning.get_by_role("link", name="View queue").click()
    page.get_by_role("button", name="Resume").first.wait_for()
