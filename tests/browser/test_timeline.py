"""Browser tests for task timelines, stuck chords and the schedule page."""

from pathlib import Path

import pytest
from celery import chain
from celery.schedules import crontab

from kombu_transport.beat import RaftMQScheduler
from tests.browser.conftest import Open
from tests.browser.pages import MARKUP, fits, shop
from tests.kombu_transport.shop import Shop
from tests.support.cluster import eventually

__all__ = ["shop"]

pytestmark = pytest.mark.browser


def test_chord_page_links_to_its_parts_and_updates_live(
    open_page: Open, shop: Shop, tmp_path: Path
) -> None:
    gate = tmp_path / "gate"
    parts = [shop.part("celery", number) for number in range(8)]
    stuck = chain(shop.part(), shop.part("slow", MARKUP), shop.part())
    body = shop.chord([*parts, stuck, shop.part(gate=str(gate))])
    shop.story(body.id, "8 of 10 have finished", "1 is waiting", "running")
    page = open_page(f"#/tasks?id={body.id}&vhost={shop.vhost}")
    waits = "1 is waiting in queue slow, which has no consumer: a step before shop.part"
    page.get_by_text(f"{waits}; 1 has been running").wait_for()
    rows = page.get_by_role("table", name="Chord header").locator("tbody tr")
    assert rows.count() == 10 and MARKUP in rows.nth(1).inner_text()
    gate.touch()
    page.get_by_text("9 of 10 have finished").wait_for()
    rows.filter(has_text=MARKUP).get_by_role("link").first.click()
    page.get_by_role("region", name="Current state").get_by_text(
        "shop.part has been waiting"
    ).wait_for()
    page.get_by_role("list", name="Stages").get_by_text("shop.total").wait_for()
    assert page.locator("main img").count() == 0


def test_unsent_tasks_lead_to_failed_step_instead_of_retry(open_page: Open, shop: Shop) -> None:
    last = chain(shop.part(how="fail"), shop.part()).apply_async()
    body = shop.chord([shop.part(), shop.part(how="fail")])
    for result in (last, body):
        eventually(result.failed, 20, "the failure")
        page = open_page(f"#/tasks?id={result.id}&vhost={shop.vhost}")
        page.get_by_role("link", name="KeyError").wait_for()
        assert page.get_by_role("button", name="Retry…").count() == 0
        assert "exc_type" not in page.locator("main").inner_text()
        page.get_by_role("link", name="KeyError").click()
        page.get_by_role("button", name="Retry…").wait_for()
    page = open_page(f"#/failures?vhost={shop.vhost}")
    row = page.get_by_role("row").filter(has_text="ChordError")
    row.get_by_role("link", name="View chord").wait_for()
    assert row.get_by_role("button", name="Retry").count() == 0
    page = open_page(f"#/tasks?id={body.parent.id}&vhost={shop.vhost}")
    page.get_by_role("heading", name="Chord", exact=True).wait_for()
    page.get_by_role("region", name="Group members").get_by_text("1 succeeded").wait_for()


def test_search_offers_task_link_only_for_known_ids(open_page: Open, shop: Shop) -> None:
    body = shop.chord([shop.part("unconsumed")])
    page = open_page(f"#/tasks?text={body.id}&vhost={shop.vhost}")
    page.get_by_text("Found a workflow with this ID").get_by_role("link").click()
    page.get_by_text("1 is waiting in queue unconsumed").wait_for()
    page.go_back()
    search = page.get_by_label("Search tasks by argument")
    with page.expect_request_finished(lambda request: "/tasks/no.such.task" in request.url):
        search.fill("no.such.task")
    page.get_by_text("No runs contain this word").wait_for()
    assert not page.get_by_role("link", name="open it").is_visible()
    search.fill(body.parent.results[0].id)
    page.get_by_text("Found a task with this ID").wait_for()


def test_failed_task_page_shows_runs_traceback_and_parents(open_page: Open, shop: Shop) -> None:
    shop.app.send_task("shop.order", ("o", 1), task_id="o-1")
    shop.story("o-last", "failed")
    phone = open_page(f"#/tasks?id=o-last&vhost={shop.vhost}", phone=True, dark=True)
    phone.get_by_role("region", name="Timeline").wait_for()
    assert fits(phone)
    page = open_page(f"#/tasks?id=o-last&vhost={shop.vhost}")
    events = page.get_by_role("region", name="Timeline").get_by_role("listitem")
    events.first.wait_for()
    assert events.count() == 6 and "TimeoutError: ***" in events.nth(2).inner_text()
    assert page.locator(".axis .ran").count() == 2
    assert page.get_by_text('raise KeyError("currency")').first.is_visible()
    page.get_by_role("list", name="Stages").get_by_role("link").first.click()
    page.get_by_role("table", name="Child tasks").get_by_text("('***', 0)").wait_for()


def test_schedule_shows_results_and_overdue_entries(open_page: Open, shop: Shop) -> None:
    shop.app.conf.beat_schedule = {
        MARKUP: {"task": "shop.part", "schedule": 1, "kwargs": {"how": "fail"}},
        "report": {"task": "shop.total", "schedule": crontab("30", "7", "mon-fri")},
    }
    shop.part().apply_async(countdown=3600)
    page = open_page(f"#/schedule?vhost={shop.vhost}")
    page.get_by_text("No RaftMQ scheduler found").wait_for()
    scheduler = RaftMQScheduler(app=shop.app)
    eventually(lambda: scheduler.tick() and scheduler.schedule[MARKUP].total_run_count, 20, "a run")
    scheduler.close()
    page.get_by_text("No RaftMQ scheduler is active for shop").wait_for()
    entry = page.get_by_role("row").filter(has_text=MARKUP)
    entry.get_by_text("overdue by").wait_for()
    entry.get_by_text("KeyError: 'currency'").wait_for()
    assert page.get_by_text("at 07:30 on Monday to Friday (UTC)").is_visible()
    assert "in 59 min" in page.get_by_role("table", name="Scheduled tasks").inner_text()
    entry.get_by_role("link", name="failed", exact=True).click()
    page.get_by_role("region", name="Current state").get_by_text(
        "shop.part failed on w1@test"
    ).wait_for()
