"""Tests of how the dashboard shows a run that raised `Hold`, with a real worker."""

import pytest
from celery import Celery

from tests.browser.conftest import WAIT_MS
from tests.browser.pages import expect
from tests.support.celery_worker import Worker

pytestmark = pytest.mark.browser


def test_hold_is_listed_counted_and_in_the_timeline(cluster, open_page, tmp_path):
    application = "tests.kombu_transport.keys_app"
    with (
        Worker(cluster.url, tmp_path, queue="api", application=application) as worker,
        Celery(broker=cluster.url, set_as_current=False) as app,
    ):
        worker.wait_ready()
        sent = app.send_task("hold_once", (str(tmp_path / "runs"), 600), queue="api")
        page = open_page("#/tasks?state=hold")
        expect(page.get_by_role("row").last).to_contain_text("put on hold", timeout=WAIT_MS)
        page = open_page(f"#/tasks?id={sent.id}")
        expect(page.get_by_role("main")).to_contain_text("for 600 s", timeout=WAIT_MS)
        page = open_page("#/tasks?name=hold_once")
        expect(page.get_by_role("main")).to_contain_text("Put on hold1", timeout=WAIT_MS)
