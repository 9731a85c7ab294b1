"""Tests that the dashboard warns if the history no longer covers the selected time range."""

import pytest

from broker.client import Client
from tests.browser.conftest import Open
from tests.browser.pages import expect
from tests.support.cluster import Cluster
from tests.support.full_history import fill_history, record_run

pytestmark = pytest.mark.browser


def test_deleted_successes_and_failures_are_reported(cluster: Cluster, open_page: Open) -> None:
    with Client(cluster.url) as client:
        client.declare_queue("celery")
        record_run(client, "celery", "shop.pay", "old", fails=True)
        fill_history(client, "celery", failures=False)
        warning = open_page("#/tasks").locator("p.warning")
        expect(warning).to_contain_text("Successes and other runs before")
        expect(warning).not_to_contain_text("Failures before")

        fill_history(client, "celery", failures=True)
        page = open_page("#/failures")
        expect(page.locator("p.warning")).to_contain_text("Failures before")
        page.get_by_role("button", name="Retry").first.click()
        expect(page.get_by_role("dialog")).to_contain_text("Failures before")
