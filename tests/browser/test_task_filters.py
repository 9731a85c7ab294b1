"""Tests for the layout of the task list's filters."""

import pytest

from tests.browser.conftest import Open

pytestmark = pytest.mark.browser

MISSING_WIDTH = """(select) => {
  const shown = select.offsetWidth;
  select.style.width = "max-content";
  return select.offsetWidth - shown;
}"""


@pytest.mark.parametrize("phone", [False, True])
def test_state_filter_is_not_clipped(open_page: Open, phone: bool) -> None:
    page = open_page("#/tasks?state=failed&queue=mail", phone=phone)
    assert page.locator(".search select").evaluate(MISSING_WIDTH) <= 0
