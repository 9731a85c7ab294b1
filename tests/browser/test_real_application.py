"""Browser tests with the long names, long errors and large workflows of a real application."""

from typing import Any

import pytest

from tests.browser.archive import TREE_SIZE, Archive, archive
from tests.browser.archive_app import OCR
from tests.browser.conftest import Open
from tests.browser.pages import VISIBLE_TEXT, expect, rows

__all__ = ["archive"]

pytestmark = pytest.mark.browser

LAPTOP = {"width": 1440, "height": 900}
SHOW_NAMES = """async (names) => {
  const base = document.querySelector("script[type=module]").src;
  const { h, render } = await import(new URL("vendor/preact.js", base));
  const { Name } = await import(new URL("parts.js", base));
  const place = Object.assign(document.createElement("div"), { id: "names" });
  render(names.map((of) => h(Name, { of, isTask: true })), document.body.appendChild(place));
}"""
IS_LAST_LINE_VISIBLE = """(box) => {
  const { left, bottom } = box.querySelector("pre").getBoundingClientRect();
  return box.contains(document.elementFromPoint(left + 5, bottom - 5));
}"""


def on_laptop(open_page: Open, place: str = "") -> Any:
    page = open_page(place)
    page.set_viewport_size(LAPTOP)
    return page


def ending(name: str) -> str:
    return name.rpartition(".")[2]


def test_one_click_leads_from_warning_to_visible_traceback(
    open_page: Open, archive: Archive
) -> None:
    page = on_laptop(open_page)
    warning = page.locator(".headline").filter(has_text=OCR)
    example = warning.get_by_role("link", name="View example")
    example.wait_for()
    assert warning.evaluate(VISIBLE_TEXT).startswith(f"{ending(OCR)} has been failing")
    example.click()
    traceback = page.get_by_role("group", name="Traceback")
    expect(traceback).to_be_in_viewport(ratio=1)
    assert traceback.evaluate(IS_LAST_LINE_VISIBLE)
    expect(page.get_by_role("heading", level=1)).to_have_text(OCR)


def test_tree_of_tasks_opens_on_failed_step(open_page: Open, archive: Archive) -> None:
    page = on_laptop(open_page, f"#/tasks?id={archive.upload_id}")
    tree = page.get_by_role("list", name="Task tree")
    error = tree.get_by_role("link", name="ProgrammingError")
    expect(tree.get_by_role("link", name=OCR)).to_be_in_viewport(ratio=1)
    expect(error).to_be_in_viewport(ratio=1)
    expect(tree.get_by_role("listitem")).to_have_count(11)  # the path to the failure
    folded = tree.get_by_role("button", expanded=False)
    expect(folded.first).to_have_text("4 succeeded")
    while folded.count():
        folded.first.press("Enter")
    expect(tree.get_by_role("listitem")).to_have_count(TREE_SIZE)

    error.press("Enter")
    expect(page.get_by_role("group", name="Traceback")).to_be_in_viewport(ratio=1)
    expect(page.locator(".sentence").first).to_contain_text(f"{OCR} failed")
    expect(tree.locator("[aria-current]")).to_contain_text(OCR)


def test_names_are_as_short_as_the_page_allows(open_page: Open, archive: Archive) -> None:
    name = "archive.apps.ocr.tasks.cleanup"
    page = on_laptop(open_page, "#/tasks?task=cleanup")
    link = rows(page, "Runs").get_by_role("link", name=name)
    assert link.evaluate(VISIBLE_TEXT) == "ocr.tasks.cleanup"
    page.get_by_label("Task", exact=True).fill(name)
    expect(rows(page, "Runs")).to_have_count(1)
    assert link.evaluate(VISIBLE_TEXT) == "cleanup"

    expect(link.get_by_title(name).last).to_be_visible()
    link.focus()
    expect(page.locator(".full-names")).to_be_in_viewport(ratio=1)
    expect(page.locator(".full-names")).to_have_text(name)
    page.keyboard.press("Tab")
    expect(page.locator(".full-names")).to_be_hidden()

    box = link.bounding_box()
    middle = box["y"] + box["height"] / 2
    page.mouse.move(box["x"] + box["width"] + 20, middle)
    page.mouse.down()
    page.mouse.move(box["x"] + 2, middle, steps=3)
    page.mouse.up()
    page.keyboard.press("Control+C")
    search = page.get_by_label("Search tasks by argument")
    search.press("Control+V")
    assert search.input_value().strip() == name


def test_repeated_name_is_unambiguous_when_first_shown(open_page: Open) -> None:
    names = ["mail.send", "sms.send", "mail.send"]
    page = open_page()
    page.evaluate(SHOW_NAMES, names)
    assert [each.evaluate(VISIBLE_TEXT) for each in page.locator("#names > *").all()] == names


def test_errors_in_lists_take_two_lines(open_page: Open, archive: Archive) -> None:
    page = open_page()
    page.set_viewport_size({"width": 1000, "height": 900})
    for table in ("Task names", "Failures by cause"):
        error = rows(page, table).first.get_by_role("link", name="ProgrammingError")
        lines = "(link) => link.offsetHeight / parseFloat(getComputedStyle(link).lineHeight)"
        assert round(error.evaluate(lines)) == 2, table
