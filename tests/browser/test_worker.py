"""Tests of a worker's page, with a real worker."""

import pytest
from celery import Celery

from broker.client import Client
from tests.browser.conftest import WAIT_MS
from tests.browser.pages import MARKUP, confirm, expect, fits, rows
from tests.support.celery_worker import Worker

pytestmark = pytest.mark.browser

APP = "tests.kombu_transport.app.resumable_app"


def test_resumable_task_is_followed_and_its_worker_drained(cluster, open_page, pictures, tmp_path):
    def photograph(name):
        for look, width in (("phone", 390), ("dark", 1280), ("light", 1280)):
            page.set_viewport_size({"width": width, "height": 860})
            page.emulate_media(color_scheme="dark" if look == "dark" else "light")
            page.screenshot(path=pictures / f"{name}-{look}.png", full_page=True)
            assert fits(page)

    def shows(place, text):
        expect(place).to_contain_text(text, timeout=WAIT_MS)

    def change(opener, button):
        page.get_by_role("button", name=opener).click()
        confirm(page, button)

    gates = [tmp_path / f"items.{item}" for item in (5, 12)]
    for gate in gates:
        gate.write_text("wait")
    with (
        Worker(cluster.url, tmp_path, queue="exports", application=APP) as worker,
        Celery(broker=cluster.url, set_as_current=False) as app,
    ):
        worker.wait_ready()
        sent = app.send_task("export", (str(tmp_path / "items"), 20), queue="exports")
        page = open_page(f"#/tasks?id={sent.id}")
        shows(page.locator(".progress"), "5 of 20")
        gates[0].unlink()
        shows(page.locator(".progress"), "12 of 20")
        expect(page.get_by_role("progressbar", name="Progress")).to_have_js_property("value", 12)
        photograph("resumable-task")

        page.get_by_role("link", name="w1@test").first.click()
        shows(rows(page, "Running tasks"), "12 of 20")
        page.get_by_text("Registered tasks (").click()
        expect(rows(page, "Registered tasks")).to_contain_text(["export", "total"])
        photograph("worker")
        page.get_by_role("button", name="Resize pool…").click()
        page.get_by_label("Concurrency").fill("2")
        confirm(page, "Resize")
        shows(page.get_by_label("Summary"), "1 of 2")
        change("Stop…", "Stop consuming")
        shows(rows(page, "Queues"), "stopped")
        change("Resume…", "Resume")
        shows(rows(page, "Queues"), "consuming")
        change("Shut down…", "Shut down")
        shows(page.get_by_label("Summary"), "shutting down")
        gates[1].unlink()
        shows(page.get_by_role("main"), "This worker is not connected.")
        shows(rows(page, "Runs"), "interrupted")
        photograph("worker-drained")


def test_workers_with_the_same_name_have_separate_pages(cluster, open_page):
    name = f"{MARKUP}/?#@host"
    with Client(cluster.url) as first, Client(cluster.url) as second:
        first.describe({"worker": name, "slots": 7, "running": 0})
        second.describe({"worker": name, "slots": 7, "running": 0})
        page = open_page("#/workers")
        rows(page, "Workers").get_by_role("link", name=name).first.click()
        expect(page.get_by_role("heading", level=1)).to_have_text(name)
        expect(page.get_by_label("Summary")).to_contain_text("0 of 7")
        expect(page.get_by_role("button", name="Shut down…")).to_have_count(0)


def test_replicas_with_the_same_host_name_and_process_id_are_told_apart(
    cluster, open_page, pictures, monkeypatch
):
    namespaces = iter(("first", "second"))  # as in two containers
    monkeypatch.setattr("broker.client.session.session.pid_namespace", lambda: next(namespaces))
    with Client(cluster.url) as first, Client(cluster.url) as second:
        first.describe({"worker": "celery@replica", "slots": 3, "running": 0})
        second.describe({"worker": "celery@replica", "slots": 5, "running": 0})
        page = open_page("#/workers?filter=replica")
        page.set_viewport_size({"width": 390, "height": 860})
        labels = [f"session {each.session} on " for each in (first, second)]
        expect(rows(page, "Workers")).to_contain_text(labels, use_inner_text=True)
        page.screenshot(path=pictures / "replicas.png", full_page=True)
        rows(page, "Workers").get_by_role("link", name="celery@replica").last.click()
        expect(page.get_by_label("Summary")).to_contain_text("0 of 5")
