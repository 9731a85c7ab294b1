"""Runs the example that shows a workflow's progress, with its web server and its worker."""

import re
import sys
import urllib.request
from contextlib import suppress
from uuid import uuid4

import pytest

from tests.browser.conftest import WAIT_MS
from tests.support.celery_worker import WORKERS, Worker
from tests.support.cluster import ROOT, Cluster, eventually, python_environment
from tests.support.ports import free_port

expect = pytest.importorskip("playwright.sync_api").expect
pytest.importorskip("uvicorn")

pytestmark = pytest.mark.browser


def responds(url):
    with suppress(OSError), urllib.request.urlopen(url, timeout=5):
        return True


@pytest.fixture
def example(tmp_path):
    """Yield the page's URL and the worker."""
    with Cluster(tmp_path, nodes=1) as cluster, (tmp_path / "web.log").open("wb") as log:
        environment, port = {"RAFTMQ_URL": cluster.url, "PAGE_SECONDS": "0.3"}, free_port()
        command = [sys.executable, "-m", "uvicorn", "examples.documents.web:api", f"--port={port}"]
        server = WORKERS.start(command, cwd=ROOT, env=python_environment(**environment), output=log)
        tasks, url = "examples.documents.tasks", f"http://127.0.0.1:{port}"
        try:
            with Worker(
                cluster.url, tmp_path, application=tasks, environment=environment
            ) as worker:
                worker.wait_ready()
                eventually(lambda: responds(url), 30, "the web server")
                yield url, worker
        finally:
            server.kill()
            server.wait(10)
    assert "Traceback" not in (tmp_path / "web.log").read_text()


def test_documents_example_shows_progress_and_cancels(chromium, example):
    (url, worker), errors = example, []

    def upload(lines):
        file = {"name": "a.txt", "mimeType": "text/plain", "buffer": b"green tea leaves\n" * lines}
        page.get_by_label("Text file").set_input_files(file)

    def shows(text):
        page.get_by_role("status").filter(has_text=re.compile(text)).wait_for(timeout=WAIT_MS)

    with chromium.new_context(viewport={"width": 720, "height": 320}) as context:
        page = context.new_page()
        page.on("pageerror", errors.append)
        page.goto(url)
        upload(0)
        shows("The document is empty")
        upload(10_001)
        shows("more than 1,000 pages")
        unknown = f"{url}/documents/{uuid4()}"
        assert page.request.post(f"{unknown}/cancel").status == 404
        page.goto(f"{url}/#not/an-id")
        shows("This document was not found")
        upload(2000)
        shows(r"running: [1-9]\d* of 201 steps")
        page.reload()
        shows(r"running: ([2-9]|\d\d+) of 201 steps")
        assert page.get_by_role("progressbar").evaluate("bar => bar.position") >= 2 / 201
        (cancel := page.get_by_role("button", name="Cancel")).click()
        shows(r"canceled: \d+ of 201 steps")
        expect(cancel).to_be_disabled(timeout=WAIT_MS)
        assert page.request.get(page.url.replace("#", "documents/")).status == 404
        done = page.get_by_role("progressbar").evaluate("bar => bar.value")
        upload(20)
        shows("succeeded: 3 of 3 steps. Topics: green, leaves")
    assert len(re.findall(r"read_page\S+ succeeded", worker.log())) == done + 2 < 200
    assert errors == []
