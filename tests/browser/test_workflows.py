"""Browser tests for the list of open workflows, and for the steps that follow a failed task."""

from pathlib import Path

import pytest
from celery import chain, group

from tests.browser.conftest import Open
from tests.browser.pages import MARKUP, fits, shop  # noqa: F401  (shop: a fixture)
from tests.kombu_transport.shop import Shop

pytestmark = pytest.mark.browser


def test_open_chord_is_listed_and_links_to_its_timeline(open_page: Open, shop: Shop) -> None:  # noqa: F811  a fixture
    body = shop.chord([shop.part(), shop.part(how="fail"), shop.part("idle")])
    chain(shop.part("idle"), shop.app.signature(MARKUP)).apply_async()
    shop.story(body.id, "2 of 3 have finished")
    page = open_page(f"#/tasks?vhost={shop.vhost}", phone=True)
    page.get_by_role("link", name="Workflows").click()
    rows = page.get_by_role("table", name="Open workflows").locator("tbody tr")
    rows.first.get_by_text("2 of 3 1 failed").wait_for()
    assert "queue idle, which has no consumer" in rows.first.inner_text()
    assert MARKUP in rows.last.inner_text() and page.locator("main img").count() == 0 and fits(page)
    rows.first.get_by_role("link", name="shop.total").click()
    page.get_by_text("2 of 3 have finished").wait_for()


def test_steps_that_did_not_run_succeed_after_retry(
    open_page: Open,
    shop: Shop,  # noqa: F811  a fixture
    tmp_path: Path,
) -> None:
    broken = shop.part(fixed=str(tmp_path / "fixed")).set(task_id="broken")
    chain(broken, group([shop.part(), shop.part()], app=shop.app), shop.total()).apply_async()
    shop.story("broken", "failed")
    page = open_page(f"#/tasks?id=broken&vhost={shop.vhost}")
    steps = page.get_by_role("list", name="Stages")
    page.get_by_text("A retry continues the chain").wait_for()
    steps.get_by_text("2 did not run").wait_for()
    assert "Chord header, 2 tasks" in steps.inner_text()
    (tmp_path / "fixed").touch()
    page.get_by_role("button", name="Retry…").click()
    page.get_by_role("button", name="Retry", exact=True).click()
    page.get_by_text("shop.part succeeded").wait_for()
    page.go_back()
    steps.get_by_role("listitem").last.get_by_text("succeeded").wait_for()
