"""The page of an upgraded node whose neighbours keep no history of tasks yet."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.browser.conftest import Open
from tests.browser.test_page import go
from tests.upgrade.earlier import SECOND, NoHistory, Versions, check_out

pytestmark = pytest.mark.browser


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Versions]:
    folder = tmp_path_factory.mktemp("versions")
    try:
        cluster = Versions(folder / "cluster", check_out(folder / "code", SECOND))
    except NoHistory as why:
        pytest.skip(str(why))
    with cluster:
        cluster.wait_ready()
        cluster.terminate("n1")
        cluster.earlier.remove("n1")
        cluster.restart("n1")
        cluster.wait_ready()
        yield cluster


def test_the_pages_say_why_they_have_no_tasks(look: Open) -> None:
    page = look()
    page.get_by_role("heading", name="Messages in all queues").wait_for()
    for place in ("#/", "#/tasks", "#/failures", "#/workers", "#/tasks?name=shop.pay"):
        go(page, place)
        page.get_by_text("The cluster keeps no history of tasks yet").wait_for()
        assert page.locator(".fault").all_inner_texts() == [], place
        assert page.get_by_text("No run").count() == 0, place
