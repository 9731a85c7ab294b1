"""Browser test for the filters of the list of workflows."""

import pytest

from tests.browser.conftest import Open
from tests.browser.pages import fits, shop  # noqa: F401  (shop: a fixture)
from tests.kombu_transport.shop import Shop

pytestmark = pytest.mark.browser


def test_workflows_are_filtered_by_name_state_and_period(open_page: Open, shop: Shop) -> None:  # noqa: F811  a fixture
    (shop.part("idle") | shop.step("notify")).apply_async()
    for name in ("fetch", "parse"):
        shop.story((shop.step(name) | shop.part(how="fail")).apply_async().id, "failed")
    page = open_page(f"#/tasks?vhost={shop.vhost}", phone=True)
    page.get_by_role("link", name="Workflows").click()
    page.get_by_role("link", name="notify").wait_for()
    assert fits(page)
    page.get_by_role("button", name="Failed", exact=True).click()
    page.get_by_label("Name").fill("fetch")
    with page.expect_response(lambda r: all(e in r.url for e in ("=fetch", "=failed", "since=1h"))):
        page.get_by_role("button", name="Hour").click()
    page.get_by_role("link", name="part").wait_for()
    assert page.locator("main tbody a:visible").count() == 1
