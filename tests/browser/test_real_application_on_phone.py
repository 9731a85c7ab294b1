"""Browser tests for a real application's data on a narrow screen."""

import pytest

from tests.browser.archive import Archive, archive
from tests.browser.archive_app import SEARCH
from tests.browser.conftest import Open
from tests.browser.pages import accessibility_violations, fits

__all__ = ["archive"]

pytestmark = pytest.mark.browser


@pytest.mark.long
@pytest.mark.parametrize("dark", [False, True], ids=["light", "dark"])
def test_pages_fit_a_phone_and_are_accessible(
    open_page: Open, archive: Archive, dark: bool
) -> None:
    pages = ("", "tasks", "failures", "workflows", "queues", "workers", f"tasks?name={SEARCH}")
    page = open_page(phone=True, dark=dark)
    for place in (*pages, f"tasks?id={archive.upload_id}"):
        assert accessibility_violations(page, [f"#/{place}"], dark) == {}
        assert fits(page), place
