"""Browser tests for the picture of a workflow."""

from pathlib import Path

import pytest
from celery import chain

from tests.browser.conftest import Open
from tests.browser.pages import MARKUP, accessibility_violations, expect, fits, shop
from tests.kombu_transport.shop import Shop
from tests.kombu_transport.workflow_shapes import build

__all__ = ["shop"]

pytestmark = pytest.mark.browser


def test_failed_nightly_job_is_inspected_and_repaired_by_keyboard(
    open_page: Open, shop: Shop, tmp_path: Path
) -> None:
    id = build(shop, "nightly chains", fixed=str(tmp_path / "fixed")).apply_async().id
    shop.stages(id, lambda found: found.failed_steps and any(e.task_id for e in found.errbacks))
    page = open_page(f"#/tasks?id={id}&vhost={shop.vhost}")
    picture = page.get_by_role("region", name="Workflow")
    picture.get_by_role("heading", name="succeeded, but its workflow failed").wait_for()
    stages = picture.get_by_role("list", name="Stages").get_by_role("listitem")
    expect(stages).to_contain_text(["nightly", "prepare", "1 failed", *["did not run"] * 3])
    expect(picture.get_by_role("list", name="Errbacks")).to_contain_text("ran")
    picture.get_by_role("link", name="shop.fetch").press("Tab")
    expect(picture.get_by_role("link", name="KeyError: 'currency'")).to_be_focused()
    page.keyboard.press("Enter")
    page.get_by_text('raise KeyError("currency")').first.wait_for()
    picture.get_by_role("link", name="Chord header, 6 tasks").press("Enter")
    page.get_by_role("heading", name="Chord", exact=True).wait_for()
    expect(picture.locator("[aria-current]")).to_contain_text("Chord header")
    (tmp_path / "fixed").touch()
    picture.get_by_role("button", name="Retry failed steps…").press("Enter")
    page.get_by_role("dialog").get_by_role("checkbox").press("Space")  # the errback has run
    page.get_by_role("dialog").get_by_role("button", name="Retry").press("Enter")
    picture.get_by_text("The workflow succeeded after a retry of 1 failed step.").wait_for()
    assert picture.get_by_role("button").count() == 0


def test_arrows_join_only_boxes_that_follow_each_other(open_page: Open, shop: Shop) -> None:
    def detach_last_stage(route) -> None:
        body = route.fetch().json()
        body["stages"][-1]["boxes"][0]["follows"] = []
        route.fulfill(json=body)

    id = build(shop, "chain").apply_async().id
    shop.stages(id, lambda found: found.state == "success")
    page = open_page(f"#/tasks?id={id}&vhost={shop.vhost}")
    stages = page.get_by_role("list", name="Stages").get_by_role("listitem")
    arrows = "(all) => all.map((stage) => getComputedStyle(stage, '::before').content !== 'none')"
    expect(stages).to_have_count(3)
    assert stages.evaluate_all(arrows) == [False, True, True]
    page.route("**/stages?*", detach_last_stage)
    page.reload()
    expect(stages).to_have_count(3)
    assert stages.evaluate_all(arrows) == [False, True, False]


@pytest.mark.parametrize("dark", [False, True])
def test_picture_shows_names_as_text_on_narrow_screen(
    open_page: Open, shop: Shop, dark: bool
) -> None:
    odd = shop.app.signature(MARKUP + "x" * 200)
    id = chain(shop.part(), odd.clone().on_error(odd), shop.part()).apply_async().id
    shop.stages(id, lambda found: found.failed_steps)
    page = open_page(place := f"#/tasks?id={id}&vhost={shop.vhost}", dark=dark)
    page.set_viewport_size({"width": 375, "height": 800})
    picture = page.get_by_role("region", name="Workflow")
    picture.get_by_role("heading", name="failed").wait_for()
    assert picture.inner_text().count(MARKUP) >= 3 and page.locator("main img").count() == 0
    assert fits(page) and picture.evaluate("(card) => card.scrollWidth <= card.clientWidth")
    assert accessibility_violations(page, [place], dark) == {}
