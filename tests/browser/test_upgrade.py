"""Tests for the dashboard of an upgraded node whose peers have no task history yet."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator

import pytest

from broker.client import Client
from tests.browser.conftest import Open
from tests.browser.pages import confirm, go
from tests.end_to_end.operations import TASK, publish
from tests.upgrade.earlier import SECOND, MixedVersionCluster, NoHistory, check_out

pytestmark = pytest.mark.browser


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MixedVersionCluster]:
    folder = tmp_path_factory.mktemp("versions")
    try:
        cluster = MixedVersionCluster(folder / "cluster", check_out(folder / "code", SECOND))
    except NoHistory as why:
        pytest.skip(str(why))
    with cluster:
        cluster.wait_ready()
        cluster.terminate("n1")
        cluster.earlier.remove("n1")
        cluster.restart("n1")
        cluster.wait_ready()
        yield cluster


def test_task_pages_explain_missing_history(open_page: Open) -> None:
    page = open_page()
    page.get_by_role("heading", name="Messages in all queues").wait_for()
    for place in ("#/", "#/tasks", "#/failures", "#/workers", "#/tasks?name=shop.pay"):
        go(page, place)
        page.get_by_text("The task history is not available yet").wait_for()
        assert page.locator(".fault").all_inner_texts() == [], place
        assert (
            page.get_by_text(
                re.compile("No runs?|No matching runs|No failed runs|No Celery task runs")
            ).count()
            == 0
        ), place


def test_task_and_schedule_pages_work_without_history(
    open_page: Open, cluster: MixedVersionCluster
) -> None:
    with Client(cluster.url) as client:
        client.declare_queue("later")
        (id,) = publish(client, "later", not_before_ms=int(time.time() * 1000) + 3_600_000)
    page = open_page("#/schedule")
    page.get_by_role("table", name="Scheduled tasks").get_by_text(TASK).wait_for()
    go(page, f"#/tasks?id={id}")
    page.get_by_role("region", name="Current state").get_by_text("scheduled", exact=True).wait_for()
    page.get_by_role("button", name="Revoke…").click()
    confirm(page, "Revoke")
    page.get_by_text("The task was revoked.").wait_for()
