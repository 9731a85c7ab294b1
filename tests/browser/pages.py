"""Navigates and inspects the dashboard."""

from collections.abc import Iterable, Iterator
from typing import Any

import pytest

from tests.browser.conftest import sync_api
from tests.kombu_transport.shop import Shop
from tests.support.cluster import Cluster
from tests.support.entry_points import entry_points_installed

NAMES = {
    "script": "<script>document.title='run'</script><img src=x onerror=\"document.title='run'\">",
    "long": "q" * 255,
    "right to left": "\u05ea\u05d5\u05e8 \u0627\u0644\u0645\u0647\u0627\u0645 \u202e abc",
    "emoji": "\U0001f355/50% #1?&=+",
    "two dots": "..",
    "escape of two dots": "=..",
}
expect = sync_api.expect
PAY, PACK, MAIL, REPORT = "shop.orders.pay", "shop.orders.pack", "shop.mail.confirm", "shop.report"
MARKUP = "<img src=x onerror=alert(1)>"
VISIBLE_TEXT = """(element) => {
  const texts = document.createTreeWalker(element, NodeFilter.SHOW_TEXT), range = new Range();
  let visible = "";
  while (texts.nextNode()) {
    range.selectNode(texts.currentNode);
    if (range.getBoundingClientRect().width) visible += texts.currentNode.data;
  }
  return visible;
}"""


def settle(page: Any) -> None:
    """Wait until the page has loaded its data."""
    sync_api.expect(page.locator(".waiting")).to_have_count(0)


def hide(page: Any) -> None:
    """Make the page behave as if its browser tab were in the background."""
    page.evaluate(
        "Object.defineProperty(document, 'hidden', {get: () => true, configurable: true})"
    )


def go(page: Any, place: str) -> None:
    """Navigate to another dashboard page in the same tab."""
    drawn = "new Promise((done) => requestAnimationFrame(() => setTimeout(done, 50)))"
    page.evaluate(f"(place) => {{ location.hash = place; return {drawn} }}", place)
    page.locator("main h1").first.wait_for(state="attached")  # a reload may still be loading
    settle(page)
    assert page.locator("main > :first-child h1").count() == 1, f"{place} begins with its name"


def accessibility_violations(page: Any, places: Iterable[str], dark: bool) -> dict[Any, list[str]]:
    """Return the serious and critical accessibility violations that axe finds on the pages."""
    axe = pytest.importorskip("axe_playwright_python.sync_playwright").Axe()
    serious = {}
    for place in places:
        go(page, place)
        for fault in axe.run(
            page, options={"runOnly": ["color-contrast"]} if dark else None
        ).response["violations"]:
            if fault["impact"] in ("serious", "critical"):
                serious[place, fault["id"]] = [node["html"] for node in fault["nodes"]]
    return serious


def confirm(page: Any, button: str, name: str = "") -> None:
    dialog = page.get_by_role("dialog")
    if name:
        dialog.get_by_role("textbox").fill(name)
    dialog.get_by_role("button", name=button, exact=True).click()


def rows(page: Any, table: str) -> Any:
    return page.get_by_role("table", name=table, exact=True).locator("tbody tr")


def headline(page: Any, text: str) -> Any:
    return page.locator(".headline").filter(has_text=text)


@pytest.fixture(scope="module")
def shop(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    with (
        entry_points_installed(tmp_path_factory.mktemp("installed")),
        Shop(cluster, tmp_path_factory.mktemp("shop")) as shop,
    ):
        yield shop


def fits(page: Any) -> bool:
    return bool(page.evaluate("document.documentElement.scrollWidth <= innerWidth"))
