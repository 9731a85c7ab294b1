"""Tests that the dashboard explains a broken deploy in at most three clicks per question."""

import json
import os
import random
import re
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from celery import chord

from broker.wire.tasks import FINE_MS, HISTORY_MS
from tests.browser.conftest import Open
from tests.browser.pages import (
    MAIL,
    PACK,
    PAY,
    REPORT,
    accessibility_violations,
    confirm,
    expect,
    go,
    headline,
    rows,
    settle,
)
from tests.browser.shop import Shop
from tests.browser.shop_app import ODD
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.browser

CURRENCY = "KeyError: 'currency'"
PLACES = ("#/", "#/tasks", "#/failures", "#/workers", f"#/tasks?name={PAY}")


def next_slice() -> None:
    """Wait until the next statistics interval starts."""
    began = time.time() * 1000 // FINE_MS
    eventually(lambda: time.time() * 1000 // FINE_MS > began, 15.0, "the next slice")


@pytest.fixture(scope="module")
def shop(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    """Yield a shop in which 3 of 90 runs failed before a deploy and 11 of 25 payments after.

    Tests must not add runs to this virtual host.
    """
    with Shop(cluster.url, tmp_path_factory.mktemp("shop")) as shop, shop.worker() as worker:
        worker.wait_ready()
        shop.run(
            *((PACK, order) for order in (17, 18, 19)),
            *((PACK, order, "Main Street") for order in range(4700, 4740)),
            *((MAIL, order) for order in range(45)),
            *((REPORT, 0.3) for _ in range(2)),
        )
        next_slice()
        shop.client.tasks.mark_deploy("3f2a1c")
        shop.run(*((PAY, 4700 + n, "EUR" if n > 10 else "") for n in range(25)))
        yield shop


def test_headline_names_failing_task_and_links_to_traceback(open_page: Open, shop: Shop) -> None:
    page = open_page()
    first = page.locator(".headline").first
    first.get_by_text(
        f"{PAY} has been failing since deploy 3f2a1c (44% of runs): KeyError: 'currency'"
    ).wait_for()
    first.get_by_role("button", name="Retry 11…").wait_for()
    assert page.get_by_text("The cluster is healthy").count() == 0
    first.get_by_role("link", name="View example").click()
    page.get_by_text('raise KeyError("currency")').first.wait_for()


def test_failure_causes_can_be_filtered_by_deploy(open_page: Open, shop: Shop) -> None:
    page = open_page("#/tasks")
    page.get_by_role("link", name="Failures", exact=True).click()
    causes = rows(page, "Failures by cause")
    page.get_by_text("14 runs failed, with 2 causes.").wait_for()
    expect(causes).to_contain_text([CURRENCY, "LookupError: order # has no address"])
    page.get_by_role("button", name="Since deploy 3f2a1c").click()
    page.get_by_text("11 runs failed, with 1 cause.").wait_for()
    causes.get_by_role("link", name=CURRENCY).click()
    expect(rows(page, "Runs")).to_have_count(11)


def test_sorting_by_run_time_shows_slowest_task(open_page: Open, shop: Shop) -> None:
    page = open_page()
    names = rows(page, "Task names")
    expect(names.first).to_contain_text(re.compile(rf"{PAY}\s*25\s*11 \(44%\).*{CURRENCY}"))
    page.get_by_role("button", name="Run time").click()
    expect(names.first).to_contain_text(re.compile(rf"{REPORT}\s*2\s*0\s*[23]\d\d ms"))
    names.get_by_role("link", name=REPORT).click()
    page.get_by_role("heading", name=REPORT).wait_for()
    expect(rows(page, "Runs")).to_have_count(2)
    plot = page.get_by_role("group", name="Run time: use the arrow keys")
    plot.focus()
    page.keyboard.press("Home")
    expect(plot.get_by_role("status")).to_contain_text("median no runs")
    assert plot.locator("path.line0").get_attribute("d").count("L") <= 1, "no line without runs"


def test_search_finds_runs_by_argument(open_page: Open, shop: Shop) -> None:
    page = open_page()
    page.get_by_role("searchbox").fill("order 4711")
    page.keyboard.press("Enter")
    page.get_by_role("button", name="Search for 4711").click()
    found = rows(page, "Runs")
    expect(found).to_contain_text([re.compile(f"{name}.*4711.*succeeded") for name in (PAY, PACK)])
    found.get_by_role("link", name=PAY).click()
    page.get_by_text("paid 4711").first.wait_for()


def test_search_leads_to_page_that_explains_why_chord_is_stuck(
    open_page: Open, cluster: Cluster, tmp_path: Path
) -> None:
    with Shop(f"{cluster.url.rstrip('/')}/chord", tmp_path) as shop, shop.worker():
        part = shop.app.signature
        chord([part(MAIL, (4711,)), part(MAIL, (4712,), queue="slow")], app=shop.app)(part(MAIL))
        shop.wait_for(1)
        page = open_page("#/?vhost=chord")
        page.get_by_role("searchbox").fill("4711")
        page.get_by_role("button", name="Search", exact=True).click()
        rows(page, "Runs").get_by_role("link", name=MAIL).click()
        page.get_by_text("1 is waiting in queue slow, which has no consumer").wait_for()
        shop.client.delete_queue("slow")


def test_run_list_supports_filters_and_paging(open_page: Open, shop: Shop) -> None:
    page = open_page("#/tasks")
    page.get_by_text("Latest 50 runs").wait_for()
    for text in ("Latest 100 runs", "115 runs, as of"):
        page.get_by_role("button", name="Show older runs").click()
        page.get_by_text(text).wait_for()
    assert page.get_by_role("button", name="Show older runs").count() == 0
    page.get_by_label("State").select_option("failed")
    page.get_by_text("14 runs, as of").wait_for()
    page.get_by_label("Task", exact=True).fill("pack")
    page.get_by_text("3 runs, as of").wait_for()
    page.reload()
    expect(rows(page, "Runs")).to_have_count(3)
    go(page, "#/tasks?since=soon")
    page.locator(".fault").get_by_text("soon").wait_for()


def test_search_continues_after_empty_pages_and_can_be_stopped(open_page: Open, shop: Shop) -> None:
    """Only a history of millions of runs has empty pages, so the first responses are faked."""
    page = open_page("#/queues")
    held: list[Any] = []
    page.route(re.compile(r":\d+/history\?(?!until)"), lambda route: held.append(route))

    def asked(after: str) -> Any:
        eventually(lambda: page.wait_for_timeout(20) or held, 10.0, "the next search request")
        assert re.findall(r"after=([^&]*)", held[0].request.url) == ([after] if after else [])
        return held.pop()

    def empty(after: str, left: int) -> None:
        asked(after).fulfill(body=json.dumps({"runs": [], "next": [2**63 - 1, left], "left": left}))

    page.evaluate("location.hash = '#/tasks?text=4711'")
    empty("", 3000)
    empty(f"{2**63 - 1}%2C3000", 2000)
    page.get_by_text("Searching: 2,000 runs left").wait_for()
    expect(page.get_by_role("progressbar")).to_have_attribute("value", "1000")
    asked(f"{2**63 - 1}%2C2000")
    page.get_by_role("button", name="Stop").click()
    page.get_by_text("2,000 older runs have not been searched.").wait_for()
    assert page.get_by_text("No runs contain").count() == 0
    page.get_by_role("button", name="Continue searching").click()
    route = asked(f"{2**63 - 1}%2C2000")
    route.continue_(url=re.sub(r"&after=[^&]*", "", route.request.url))
    expect(rows(page, "Runs")).to_have_count(2)


def bar_tooltips(page: Any) -> dict[str, str]:
    """Return the tooltip of each nonempty bar, keyed by time, using keyboard navigation."""
    plot = page.get_by_role("group", name="Runs per")
    plot.focus()
    page.keyboard.press("Home")
    told = {}
    while "in progress" not in (text := plot.get_by_role("status").inner_text()):
        when, _, values = text.partition("\n")
        if "none" not in values:
            told[when] = values
        page.keyboard.press("ArrowRight")
        expect(plot.get_by_role("status")).not_to_contain_text(when)
    return told


def test_bar_chart_values_survive_node_restart(
    open_page: Open, shop: Shop, cluster: Cluster
) -> None:
    next_slice()
    page = open_page("#/?since=10m")
    before = bar_tooltips(page)
    values = "\n".join(before.values())
    for word, count in (("succeeded", 101), ("failed", 14)):
        assert sum(map(int, re.findall(rf"{word} (\d+)", values))) == count
    plot = page.get_by_role("group", name="Runs per")
    expect(plot.locator(".deployed")).to_have_text("3f2a1c")
    expect(plot.locator(".unfinished")).to_have_count(1)
    line = plot.locator(".deploy").bounding_box()
    page.mouse.move(line["x"] + 0.5, line["y"] + 60)
    expect(plot.get_by_role("status")).to_contain_text("deploy 3f2a1c at")

    node = cluster.leader_of_queue("celery")
    cluster.kill(node)
    cluster.restart(node)
    cluster.wait_ready()
    page = open_page("#/?since=10m", node=node)
    assert bar_tooltips(page) == before
    for button, title in (("Day", "Runs per 15 minutes"), ("Week", "Runs per 2 hours")):
        page.get_by_role("button", name=button).click()
        page.get_by_text(title).wait_for()
        expect(rows(page, "Task names").first).to_contain_text("11 (44%)")


def test_clicking_bar_lists_its_runs(open_page: Open, shop: Shop) -> None:
    page = open_page(f"#/tasks?name={PAY}&since=7d")
    plot = page.get_by_role("group", name="Runs per")
    plot.locator("path.failed").click(force=True)
    page.get_by_role("heading", name="Tasks", exact=True).wait_for()
    rows(page, "Runs").get_by_role("link", name=PAY).first.wait_for()
    assert "until=" in page.url


@pytest.mark.parametrize("dark", [False, True], ids=["light", "dark"])
def test_task_pages_have_no_serious_accessibility_violations(
    open_page: Open, shop: Shop, dark: bool
) -> None:
    one = f"#/tasks?id={shop.client.tasks.failures()[0].example_id}"
    assert accessibility_violations(open_page(dark=dark), (*PLACES, one), dark) == {}


def test_unusual_names_and_errors_are_escaped_and_fit_phone_screen(
    open_page: Open, cluster: Cluster, tmp_path: Path
) -> None:
    with Shop(f"{cluster.url.rstrip('/')}/odd", tmp_path) as shop, shop.worker() as worker:
        worker.wait_ready()
        shop.client.tasks.mark_deploy(ODD[:60])
        shop.run(*[(ODD, ODD)] * 6)
    shown = ODD.replace("\u202e", "\\u202e")
    page = open_page("#/?vhost=odd", phone=True)
    headline(page, "<img src=x").get_by_role("button", name="Retry 6…").click()
    page.get_by_role("dialog").get_by_text(shown, exact=True).wait_for()
    confirm(page, "Cancel")
    for link in (
        None,
        rows(page, "Task names").get_by_role("link", name=shown, exact=True),
        page.get_by_role("link", name="Failures", exact=True),
        page.get_by_role("link", name="ValueError: <img"),
        rows(page, "Runs").get_by_role("link", name=shown),
    ):
        if link is not None:
            link.first.click()
        page.locator("main").get_by_text("<img src=x").locator("visible=true").first.wait_for()
        settle(page)
        assert page.locator("main img, main script").count() == 0
        assert page.evaluate("document.documentElement.scrollWidth - innerWidth") <= 0, page.url
    assert page.title() != "run"


def test_bulk_retry_sends_each_failed_run_once(
    open_page: Open, shop: Shop, cluster: Cluster, tmp_path: Path
) -> None:
    with Shop(f"{cluster.url.rstrip('/')}/again", tmp_path) as own, own.worker() as worker:
        worker.wait_ready()
        own.run(*((PAY, order) for order in range(7)), (PACK, 1))
        page = open_page("#/?vhost=/")
        page.get_by_role("combobox", name="Virtual host").select_option("again")
        row = rows(page, "Failures by cause").filter(has_text=CURRENCY)
        row.get_by_role("button", name="Retry 7…").click()
        dialog = page.get_by_role("dialog")
        dialog.get_by_role("heading", name="Retry 7 tasks?").wait_for()
        dialog.get_by_text(f"7 \u00d7 {PAY} with {CURRENCY}").wait_for()
        assert page.evaluate("document.activeElement.textContent") == "Cancel"
        own.run((PAY, 99))  # fails after the dry run, so the confirmation excludes it
        assert own.runs() == 9, "the dry run has sent nothing"
        own.fixed.touch()
        confirm(page, "Retry 7")
        page.get_by_text("7 tasks were retried.").wait_for()
        own.wait_for(16)
        assert own.client.tasks.numbers().total.states == {"success": 7, "failure": 9}

        row.get_by_role("button", name="Retry 1…").click()
        dialog.get_by_role("heading", name="Retry 1 task?").wait_for()
        dialog.get_by_text("Skipped: 7 already retried or run again.").wait_for()
    assert shop.runs() == 115, "another virtual host"


def test_workers_page_shows_crashed_worker_and_its_lost_task(
    open_page: Open, cluster: Cluster, tmp_path: Path
) -> None:
    with Shop(f"{cluster.url.rstrip('/')}/dying", tmp_path) as shop:
        with shop.worker("doomed") as doomed:
            doomed.wait_ready()
            id = shop.send("shop.export", str(tmp_path / "begun"))
            eventually((tmp_path / "begun").exists, 30.0, "the task to begin")
            doomed.kill()
        page = open_page("#/workers?vhost=dying")
        rows(page, "Stopped and lost workers").get_by_role("link", name="shop.export").wait_for()
        with shop.worker("calm"):
            shop.wait_for(1)
    page = open_page("#/?vhost=dying")
    headline(page, "1 running task was lost with worker doomed@test").get_by_role(
        "link", name="1 running task"
    ).click()
    gone = rows(page, "Stopped and lost workers")
    expect(gone).to_contain_text(
        [
            re.compile("doomed@test.*killed or disconnected.*1 task lost"),
            re.compile("calm.*shut down"),
        ]
    )
    gone.get_by_role("button", name="Retry lost tasks…").click()
    page.get_by_role("dialog", name="Retry 1 task?").wait_for()
    confirm(page, "Cancel")
    gone.get_by_role("link", name="shop.export").click()
    page.get_by_text("WorkerLostError").first.wait_for()
    assert id in page.url


def test_headline_reports_failures_even_when_they_are_few(
    open_page: Open, cluster: Cluster, tmp_path: Path
) -> None:
    with Shop(f"{cluster.url.rstrip('/')}/few", tmp_path) as shop, shop.worker() as worker:
        worker.wait_ready()
        shop.run((PACK, 1), *[(PACK, 2, "Main Street")] * 3)
    page = open_page("#/?vhost=few")
    few = headline(page, "1 of 4 runs failed in the last hour in virtual host few")
    few.get_by_role("button", name="Retry 1…").wait_for()
    assert page.get_by_text("The cluster is healthy").count() == 0


def test_dashboard_explains_disabled_history(open_page: Open, shop: Shop) -> None:
    """This test deletes the history, so it must run after the others that use it."""
    shop.client.tasks.keep(keep_ms=0)
    eventually(lambda: not shop.client.tasks.size().tasks, 30.0, "the history to be empty")
    page = open_page("#/?vhost=/")
    page.get_by_text("The task history is disabled").wait_for()
    page.get_by_text("These failures are not in the task history.").wait_for()
    expect(rows(page, "Task names").first).to_contain_text("11 (44%)")
    shop.client.tasks.keep(keep_ms=HISTORY_MS)


PICTURE_S = 500


@pytest.mark.skipif(not os.environ.get("PICTURES"), reason="it takes minutes; set PICTURES")
@pytest.mark.timeout(2 * PICTURE_S)
def test_dashboard_screenshot_for_docs_is_generated(
    chromium: Any, tmp_path: Path, pictures: Path
) -> None:
    """Run `make test-page PICTURES=build/pictures`, and copy `page.png` to `docs`."""
    chance = random.Random(1)
    with Cluster(tmp_path / "cluster") as cluster:
        cluster.wait_ready()
        with Shop(cluster.url, tmp_path) as shop, shop.worker():
            page = chromium.new_page(viewport={"width": 1280, "height": 1004})
            began, is_broken = time.monotonic(), False
            while (age_s := time.monotonic() - began) < PICTURE_S:
                if age_s > 0.6 * PICTURE_S and not is_broken:
                    is_broken = bool(shop.client.tasks.mark_deploy("3f2a1c"))
                order = chance.randrange(40_000, 50_000)
                shop.send(PAY, order, "" if is_broken and chance.random() < 0.44 else "EUR")
                if chance.random() < 0.6:
                    shop.send(PACK, order, "" if chance.random() < 0.015 else "Main Street")
                    shop.send(MAIL, order)
                if chance.random() < 0.05:
                    shop.send(REPORT, chance.uniform(0.5, 1.5))
                page.wait_for_timeout(chance.expovariate(1 / 300))
            page.goto(f"{cluster.nodes[0].http_url}/#/?since=10m")
            headline(page, "since deploy").get_by_role("link", name="View example").wait_for()
            rows(page, "Failures by cause").first.wait_for()
            page.screenshot(path=pictures / "page.png")
            page.close()
