"""Tests that the retry dialogs name errbacks and next steps, and that lists show progress."""

import threading

import pytest
from celery import Celery, chord

from broker.actions.tasks.list_tasks import ListTasks
from broker.client import Client
from broker.tasks.task_list import running_progress
from broker.testing.celery_worker import running_worker
from kombu_transport import safe_defaults
from raftmq import resumable
from tests.browser.pages import MARKUP, VISIBLE_TEXT, confirm, expect, fits, go
from tests.kombu_transport.lifecycle.failing_chord import Orders
from tests.support.cluster import Cluster
from tests.support.entry_points import entry_points_installed

pytestmark = pytest.mark.browser

OPEN_WORKFLOW = """async (props) => {
    const base = document.querySelector("script[type=module]").src;
    const { html, render } = await import(new URL("vendor/preact.js", base));
    const { RetryWorkflowDialog } = await import(new URL("retry.js", base));
    const place = document.body.appendChild(document.createElement("div"));
    render(html`<${RetryWorkflowDialog} ...${props} close=${() => render(null, place)} />`, place);
}"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("effects"), nodes=1) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture
def vhost(tmp_path):
    return tmp_path.name


@pytest.fixture
def shop(cluster, vhost, tmp_path):
    url = f"{cluster.url.rstrip('/')}/{vhost}"
    with (
        entry_points_installed(tmp_path),
        Celery("shop", broker=url, backend=url, set_as_current=False) as app,
        Client(url) as client,
    ):
        safe_defaults(app, keep_failed=True)
        yield Orders(app, client)
        app.backend.client.close()


def photograph(page, path):
    for width in (375, 1280):
        page.set_viewport_size({"width": width, "height": 760})
        page.screenshot(path=f"{path}-{width}.png")
        assert fits(page)


def test_dialogs_name_errbacks_and_bulk_retry_skips_them(open_page, shop, vhost, pictures):
    def check(button, picture):
        page.get_by_role("button", name=button).first.click()
        expect(page.get_by_role("dialog")).to_contain_text(f"ran for 1 task: {MARKUP}.")
        expect(page.get_by_role("dialog")).to_contain_text("Steps that follow: lifecycle.double.")
        assert "Steps that follow: double." in page.get_by_role("dialog").evaluate(VISIBLE_TEXT)
        photograph(page, pictures / picture)

    errback = shop.app.task(shop.double.run, name=MARKUP, shared=False).si(1)
    with running_worker(shop.app):
        id = shop.run((shop.price.s(2) | shop.double.s()).on_error(errback)).parent.id
        shop.run(shop.price.s(4))
    page = open_page(f"#/dead?vhost={vhost}", phone=True)
    expect(page.get_by_role("button", name="Delete…")).to_be_in_viewport(ratio=1)
    page.get_by_role("link", name="View errors").click()
    page.get_by_role("link", name="KeyError").wait_for()
    go(page, f"#/queues/{vhost}/celery.failed")
    check("Redrive all…", "effects-redrive")
    expect(page.get_by_role("button", name="Redrive 1")).to_be_enabled()
    page.get_by_label("Include 1 task whose errbacks ran").check()
    expect(page.get_by_role("button", name="Redrive 2")).to_be_enabled()
    confirm(page, "Cancel")
    go(page, f"#/tasks?vhost={vhost}&task_id={id}")
    check("Retry…", "effects-task")
    confirm(page, "Cancel")
    go(page, f"#/?vhost={vhost}")
    check("Retry 2…", "effects-bulk")
    confirm(page, "Retry 1")
    page.get_by_text(f"1 task was retried. Skipped because of errbacks ({MARKUP}): 1.").wait_for()
    go(page, f"#/tasks?vhost={vhost}&state=failed")
    page.locator(f"tr:has(a[href*='id={id}&'])").get_by_role("checkbox").check()
    check("Retry 1 selected…", "effects-selected")
    expect(page.get_by_role("dialog").get_by_role("button", name="Retry")).to_be_disabled()
    page.get_by_label("Include 1 task whose errbacks ran").check()
    confirm(page, "Retry 1")
    toast = page.get_by_role("status").filter(has_text="1 task was retried. Errbacks already ran")
    assert toast.evaluate(VISIBLE_TEXT).endswith("Steps that follow: double.")


def test_workflow_dialog_completes_chord_once_selected(open_page, shop, vhost, pictures):
    with running_worker(shop.app):
        body = shop.total.s().on_error(shop.alert())
        result = shop.run(chord([shop.price.s(n) for n in (1, 2, 4)], body))
        shop.broken = set()
        page = open_page()
        page.evaluate(OPEN_WORKFLOW, {"vhost": vhost, "id": result.id})
        dialog = page.get_by_role("dialog")
        dialog.get_by_text("Select this to complete the workflow").wait_for()
        expect(dialog.get_by_role("button", name="Retry")).to_be_disabled()
        photograph(page, pictures / "effects-workflow")
        dialog.get_by_label("Include 2 failed steps whose errbacks ran").check()
        confirm(page, "Retry 2")
        page.get_by_text("were retried. Errbacks already ran for 2 tasks: alert.").wait_for()
        shop.drain()
    assert shop.bodies == [[1, 2, 4]]


def test_running_tasks_show_progress(open_page, shop, vhost, pictures, monkeypatch):
    release = threading.Event()

    @shop.app.task(name="report", bind=True, shared=False)
    def report(self, state, meta):
        self.update_state(state=state, meta=meta)
        release.wait(60)

    @resumable(shop.app.task, name="export", bind=True, shared=False)
    def export(self):
        self.checkpoint("a", done=1200, total=5000)
        release.wait(60)

    with running_worker(shop.app, pool="threads", concurrency=3):
        try:
            report.delay("PROGRESS", {"current": 3, "total": 8})
            report.delay(MARKUP, {"current": "many", "total": -1})
            export.delay()
            page = open_page(f"#/tasks?vhost={vhost}&state=running")
            listing = ListTasks(state="running")
            for text in ("3 of 8", "1,200 of 5,000", MARKUP):
                page.get_by_text(text, exact=True).wait_for()
                assert text in listing.text(listing.act(shop.client))
            photograph(page, pictures / "effects-progress")
            monkeypatch.setattr(running_progress, "BATCH", 1)
            monkeypatch.setattr(running_progress, "READ_BYTES_MAX", 1)
            assert "could not be read for the last 2" in listing.text(listing.act(shop.client))
        finally:
            release.set()
