"""Browser tests for the stored entries on the schedule page."""

import time
from pathlib import Path

import pytest

from broker.client import Client
from broker.client.schedule_store import ScheduleStore
from broker.client.scheduler_presence import Presence, record_presence
from broker.client.schedules import Entry
from tests.browser.conftest import Open
from tests.browser.pages import confirm, expect
from tests.support.cluster import Cluster

pytestmark = pytest.mark.browser

NAME = "<img src=x onerror=alert(1)>/?#"


def test_entry_is_created_edited_paused_run_and_deleted(
    open_page: Open, cluster: Cluster, pictures: Path
) -> None:
    with Client(cluster.url) as client:
        store = ScheduleStore(client, "shop", now_us=lambda: int((time.time() - 7200) * 1e6))
        store.set({"late": Entry(task="shop.total", every=3600)})
        page = open_page()
        page.get_by_role("link", name="Periodic tasks of shop are more than a minute").click()
        dialog, row = page.get_by_role("dialog"), page.get_by_role("row").filter(has_text=NAME)

        def submit(button: str, outcome: str = " was ") -> None:
            confirm(page, button)
            dialog.get_by_text(outcome).wait_for()
            dialog.get_by_text("No RaftMQ scheduler is active for shop").wait_for()
            expect(dialog.locator("code")).to_have_text("celery -A app beat -S raftmq")
            confirm(page, "Close")

        other = Presence(int(time.time() * 1000), "web1:7", "DatabaseScheduler")
        record_presence(client.results, "shop", other)
        page.get_by_role("button", name="Add an entry…").click()
        dialog.get_by_label("Name", exact=True).fill("late")
        dialog.get_by_label("Task", exact=True).fill("shop.report")
        dialog.get_by_label("Cron expression").fill("0 7 30 2 *")
        dialog.get_by_label("Keyword arguments").fill('{"ids":["a"],"n":12345678901234567890}')
        confirm(page, "Save entry")
        dialog.get_by_role("alert").get_by_text("already exists").wait_for()
        dialog.get_by_label("Name", exact=True).fill(NAME)
        confirm(page, "Save entry")
        dialog.get_by_role("alert").get_by_text("cron: '0 7 30 2 *'").wait_for()
        page.screenshot(path=pictures / "schedule-form.png")
        dialog.get_by_label("Cron expression").fill("0 7 * * *")
        confirm(page, "Save entry")
        dialog.get_by_role("alert").get_by_text("the time zone of 'shop' is unknown").wait_for()
        dialog.get_by_label("Time zone").fill("UTC")
        submit("Save entry", "was saved: at 07:00 every day (UTC).")

        row.get_by_role("button", name="Edit…").click()
        dialog.get_by_label("Kind of schedule").select_option("every")
        dialog.get_by_label("Run every").fill("2h")
        submit("Save entry")
        row.get_by_text("every 2 hours").wait_for()
        expect(row).to_contain_text("will not be sent")
        assert store.get(NAME).kwargs == {"ids": ["a"], "n": 12345678901234567890}

        for verb, button in (("Pause", "Pause…"), ("Run", "Run now…"), ("Resume", "Resume…")):
            row.get_by_role("button", name=button).click()
            submit(f"{verb} entry")
            assert store.get(NAME).paused == (verb != "Resume")
        assert len(store.get(NAME).runs) == 1
        row.get_by_role("button", name="Pause…").wait_for()
        page.screenshot(path=pictures / "schedule.png")

        page.get_by_label("Name starts with").fill("<img")
        page.get_by_text("shop.total").wait_for(state="detached")
        row.get_by_role("button", name="Delete…").click()
        confirm(page, "Delete entry")
        page.get_by_text("No entry name starts with this text.").wait_for()
        assert store.get(NAME) is None and page.locator("main img").count() == 0
