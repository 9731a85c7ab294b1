"""Tests for the dashboard's layout stability, charts and formatting."""

import re
from collections.abc import Callable, Iterator
from itertools import count
from threading import Thread
from typing import Any

import pytest

from broker.client import Client
from broker.text.formatting import age_text, duration_text
from tests.browser.conftest import WAIT_MS, Open, sync_api
from tests.browser.pages import NAMES, go, hide, settle
from tests.end_to_end.operations import publish
from tests.support.cluster import Cluster

pytestmark = pytest.mark.browser


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.url) as client:
        yield client


def top_of(page: Any, text: str) -> float:
    box = page.get_by_role("button", name=text, exact=True).bounding_box()
    assert box is not None
    return float(box["y"])


def test_drawing_charts_does_not_shift_layout(open_page: Open, client: Client) -> None:
    client.declare_queue("aimed")
    publish(client, "aimed", 3)
    page = open_page("#/queues/%2F/aimed")
    page.locator("tbody tr").nth(2).wait_for()
    page.get_by_role("button", name="shop.tasks.pay 3").wait_for()
    before = top_of(page, "Delete all…")
    page.locator(".plot path").first.wait_for(state="attached")
    assert top_of(page, "Delete all…") == before


def test_rows_do_not_move_under_pointer(open_page: Open, client: Client) -> None:
    for name, size in (("rows-a", 5), ("rows-b", 3)):
        client.declare_queue(name)
        publish(client, name, size)
    page = open_page("#/queues?filter=rows-&sort=-Ready")
    rows = page.locator("tbody tr")
    rows.nth(1).get_by_text("3", exact=True).wait_for()
    box = rows.nth(1).bounding_box()
    assert box is not None
    moves = count()

    def aimed(change: Callable[[], object], what: Any) -> None:
        """Run `change` while moving the pointer over the second row, until `what` appears."""
        changing = Thread(target=change)
        changing.start()
        while changing.is_alive() or not what.count():
            page.mouse.move(box["x"] + next(moves) % 50, box["y"] + 9)
            page.wait_for_timeout(50)
            assert next(moves) < 2000

    aimed(lambda: publish(client, "rows-b", 9), rows.get_by_text("12", exact=True))
    assert rows.nth(1).get_by_text("rows-b").count() == 1, "a new number in the old place"
    aimed(lambda: client.delete_queue("rows-a"), page.locator("tr[inert]").get_by_text("rows-a"))
    assert rows.nth(1).get_by_text("rows-b").count() == 1
    page.mouse.move(5, 5)
    sync_api.expect(rows).to_have_count(1)
    rows.first.get_by_text("rows-b").wait_for()


def test_menu_position_is_same_on_all_pages(open_page: Open) -> None:
    page = open_page()
    places = (
        "[...document.querySelectorAll('header a')].map((link) => link.getBoundingClientRect().x)"
    )
    settle(page)
    first = page.evaluate(places)
    for place in ("#/queues", "#/dead", "#/cluster?tab=limits"):
        go(page, place)
        assert page.evaluate(places) == first, place


def test_selected_tab_is_visible_on_phone(open_page: Open, client: Client) -> None:
    client.declare_queue("narrow")
    page = open_page("#/queues/%2F/narrow?state=parked", phone=True)
    box = page.get_by_role("tab", name="Dead").bounding_box()
    assert box is not None
    assert box["x"] + box["width"] <= 390


def test_chart_shows_values_on_hover_and_its_scale_ignores_short_bursts(open_page: Open) -> None:
    page = open_page()
    plot = page.get_by_role("group", name="Messages per second")
    plot.locator("path").first.wait_for(state="attached")
    plot.hover()
    plot.get_by_role("status").get_by_text("in ").wait_for()
    page.mouse.move(5, 5)
    plot.get_by_role("status").wait_for(state="detached")
    plot.focus()
    page.keyboard.press("ArrowLeft")
    plot.get_by_role("status").get_by_text("in ").wait_for()
    told = page.evaluate("""async () => {
        const { topOf, burstsOf } = await import("/page/charts.js");
        const values = Array(360).fill(4);
        values[100] = 130, values[101] = 90, values[50] = null;
        const top = topOf([["in", values]]);
        return [top, burstsOf([["in", values]], top), topOf([["in", [1, 130]]])];
    }""")
    assert told == [8, [[100, 130]], 143]


def test_chart_has_gap_for_time_when_tab_was_hidden(open_page: Open, client: Client) -> None:
    client.declare_queue("unseen", durable=False, auto_delete=True)  # sampled by the browser
    page = open_page("#/queues/%2F/unseen")
    line = page.locator(".plot path").first
    sync_api.expect(line).to_have_attribute("d", re.compile("^M[^M]*L"), timeout=WAIT_MS)
    hide(page)
    sync_api.expect(line).not_to_have_attribute("d", re.compile(r"L100\.00"), timeout=WAIT_MS)
    page.evaluate("delete document.hidden; document.dispatchEvent(new Event('visibilitychange'))")
    sync_api.expect(line).to_have_attribute("d", re.compile("L.*M"), timeout=WAIT_MS)


def test_durations_match_command_line(open_page: Open) -> None:
    seconds = [1, 1.25, 9.96, 12.5, 110, 120, 200, 7199, 7200, 47 * 3600, 60 * 3600, 10**7]
    script = """async ([name, seconds]) => seconds.map((await import("/page/parts.js"))[name])"""
    page = open_page()
    for name, format in (("span", age_text), ("duration", duration_text)):
        shown = page.evaluate(script, [name, seconds])
        compact = [each.replace(" ", "").replace("min", "m") for each in shown]
        assert compact == list(map(format, seconds))
    assert page.evaluate(script, ["span", [0.5, 7830]]) == ["< 1 s", "2 h 10 min"]


def test_displayed_numbers_are_not_rounded_misleadingly(open_page: Open) -> None:
    told = open_page().evaluate("""async () => {
        const { duration, share } = await import("/page/parts.js");
        const { decode } = await import("/page/live.js");
        const { topOf, burstsOf } = await import("/page/charts.js");
        const bursts = Array.from({length: 100}, (_, i) => (i % 20 ? 1 : 50 + i));
        return [[0.00042, 0.126, 0.9999, 12.34, 200, null].map(duration),
            [share(1, 1000), share(999, 1000), share(11, 25), share(5, 5)],
            decode('[9223372036854775807,0.30000000000000004,"a"]'),
            topOf([["", [...Array(56).fill(0), 5, 200, 200, 200]]]) > 200,
            burstsOf([["", bursts]], 2).map(([, value]) => value)];
    }""")
    assert told == [
        ["0.4 ms", "126 ms", "1 s", "12 s", "3.3 min", "\u2013"],
        ["< 1%", "> 99%", "44%", "100%"],
        ["9223372036854775807", 0.30000000000000004, "a"],
        True,
        [130, 110, 90, None, None],
    ]


def test_task_filter_matches_part_of_name(open_page: Open, client: Client) -> None:
    client.declare_queue("filtered")
    for task in ("shop.orders.pack", "shop.orders.ship", "shop.mail"):
        publish(client, "filtered", 2, task=task)
    page = open_page("#/queues/%2F/filtered")
    page.locator("tbody tr").nth(5).wait_for()
    page.get_by_label("Task", exact=True).fill("PACK")
    sync_api.expect(page.locator("tbody tr")).to_have_count(2)
    page.get_by_role("button", name="Delete all…").click()
    page.get_by_role("dialog").get_by_text("task shop.orders.pack").wait_for()
    page.keyboard.press("Escape")
    page.get_by_label("Task", exact=True).fill("orders")
    page.get_by_text("Select one above").wait_for()
    page.get_by_role("button", name="shop.orders.ship 2").click()
    sync_api.expect(page.locator("tbody tr")).to_have_count(2)


def test_worker_name_is_escaped_wherever_it_is_shown(open_page: Open, cluster: Cluster) -> None:
    name = NAMES["script"]
    with Client(cluster.url) as worker, Client(cluster.url):
        worker.declare_queue("held")
        publish(worker, "held", 1)
        delivery = worker.channel().get("held")
        tasks = [["<i>1</i>", name, 1_700_000_000_000]]
        worker.describe({"worker": name, "slots": 1, "running": 1, "tasks": tasks})
        page = open_page("#/workers")
        row = page.get_by_role("table", name="Workers", exact=True).locator("tbody tr")
        row.get_by_role("link", name=name, exact=True).nth(1).wait_for()  # the worker and its task
        assert row.count() == 1
        row.get_by_role("button", name="Disconnect…").click()
        page.get_by_role("dialog").get_by_text(name).wait_for()
        page.keyboard.press("Escape")
        go(page, "#/queues/%2F/held?state=checked_out")
        page.locator("tbody").get_by_text(name).wait_for()
        assert page.locator("main img, main script, dialog img").count() == 0
        assert delivery is not None
        delivery.ack()


def test_traceback_and_progress_are_parsed_from_result(open_page: Open) -> None:
    page = open_page()
    told = page.evaluate("""async () => {
        const { partsOf, progressOf, textOf } = await import("/page/results.js");
        const own = '  File "/srv/shop.py", line 3, in pay\\n    charge()\\n';
        const celery = '  File "/lib/celery/app/trace.py", line 7, in f\\n    fun()\\n    ^^^\\n';
        const begin = "Traceback (most recent call last):\\n";
        const { error, own: shown } = partsOf(`${begin}${celery}${own}shop.Refused: no\\nmoney\\n`);
        return [error, shown === `${begin}${own}`.trimEnd(),
            progressOf({done: 3, of: 10}), progressOf({current: 1, total: 2}), progressOf("3"),
            textOf([1, "a"])];
    }""")
    assert told == ["shop.Refused: no\nmoney", True, [3, 10], [1, 2], None, '[1,"a"]']


def test_node_can_be_drained_and_undrained(open_page: Open, cluster: Cluster) -> None:
    page = open_page("#/cluster")
    row = page.locator("tbody tr").filter(has_text=cluster.nodes[2].id)
    for button, answer in (("Drain…", "Drain"), ("Undrain…", "Undrain")):
        row.get_by_role("button", name=button, exact=True).click()
        page.get_by_role("dialog").get_by_role("button", name=answer, exact=True).click()
        page.get_by_role("dialog").wait_for(state="detached")
    row.get_by_role("button", name="Drain…", exact=True).wait_for()
