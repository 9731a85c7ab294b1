"""Browser tests for the list of open workflows, and for the steps that follow a failed task."""

import re
from pathlib import Path

import pytest
from celery import chain, group

from broker.tasks.cancellations import canceled_among
from broker.tasks.workflow.status import read_status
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


@pytest.mark.parametrize(
    "phone", [pytest.param(False, marks=pytest.mark.long), True], ids=["desktop", "phone"]
)
def test_cancel_button_cancels_only_the_workflow_in_its_dialog(
    open_page: Open,
    shop: Shop,  # noqa: F811  a fixture
    pictures: Path,
    phone: bool,
) -> None:
    tenant = "acme" if phone else "globex"

    def send(order: int) -> str:
        parts = [shop.step("parse", order=order, how=how) for how in ("", "fail")]
        parts.append(shop.step("parse", order=order).set(queue="idle"))
        return shop.chord([each.set(headers={"x-key": tenant}) for each in parts]).id

    ids = [send(41), send(42)]
    for id in ids:
        shop.story(id, "2 of 3 have finished")
    page = open_page(f"#/workflows?vhost={shop.vhost}&name=total&state=open", phone=phone)
    row = page.get_by_role("row").filter(has_text="order=42").filter(has_text=f"Tenant {tenant}")
    row.wait_for()
    assert fits(page)
    page.screenshot(path=pictures / f"workflows-{phone}.png")
    row.get_by_role("button", name="Cancel").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_text("shop.parse, waiting").wait_for()
    assert ids[1] in dialog.inner_text()
    page.screenshot(path=pictures / f"cancel-dialog-{phone}.png")
    ids.append(send(42))
    dialog.get_by_role("button", name="Cancel workflow").click()
    page.get_by_text("The workflow was canceled.").wait_for()
    assert canceled_among(shop.client, ids).keys() == {ids[1]}

    (failure,) = read_status(shop.client, ids[0]).failures
    page = open_page(f"#/tasks?id={failure.task_id}&vhost={shop.vhost}", phone=phone)
    page.get_by_text("1 of 4 steps done").wait_for()
    assert page.get_by_role("button", name="Retry").count() == 2 and fits(page)
    page.get_by_role("button", name="Cancel workflow…").scroll_into_view_if_needed()
    page.screenshot(path=pictures / f"workflow-progress-{phone}.png")
    page.get_by_role("button", name="Cancel workflow…").click()
    page.get_by_role("dialog").get_by_role("button", name="Cancel workflow").click()
    page.locator(".workflow-progress").get_by_text("canceled").wait_for()
    assert canceled_among(shop.client, ids).keys() == set(ids[:2])
    page.get_by_role("button", name=re.compile("Retry|Cancel")).first.wait_for(state="detached")
    page.screenshot(path=pictures / f"workflow-canceled-{phone}.png")


def test_workflow_with_a_revoked_step_can_still_be_canceled(open_page: Open, shop: Shop) -> None:  # noqa: F811  a fixture
    members = group(shop.part("idle"), shop.part("idle"), app=shop.app).apply_async()
    shop.client.revoke_tasks([members[0].id])
    page = open_page(f"#/tasks?id={members[1].id}&vhost={shop.vhost}")
    page.locator(".workflow-progress").get_by_text("canceled").wait_for()
    page.get_by_role("button", name="Cancel workflow…").click()
    page.get_by_role("dialog").get_by_role("button", name="Cancel workflow").click()
    page.get_by_text("The workflow was canceled.").wait_for()
