"""Tests the documentation site that `make site` has built."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import Any

import pytest

import raftmq
from tests.project.site.manual import SITE

pytestmark = pytest.mark.browser


@pytest.fixture
def site_url() -> Iterator[str]:
    """Serve the site below a path, so that links must be relative."""
    assert (SITE / "index.html").exists(), "run `make site` first"
    handler = partial(SimpleHTTPRequestHandler, directory=SITE.parent)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/{SITE.name}/"
        server.shutdown()


def test_site_can_be_browsed_and_searched_offline(chromium: Any, site_url: str) -> None:
    faults: list[str] = []

    def block(route: Any) -> None:
        faults.append(route.request.url)
        route.abort()

    def follow(area: str, link: str, text: str) -> None:
        with page.expect_navigation():
            page.locator(area).get_by_role("link", name=link, exact=True).first.click()
        assert text in page.locator("article").inner_text()

    def search(query: str) -> None:
        page.get_by_placeholder("Search").fill(query)
        page.keyboard.press("Enter")
        page.get_by_text("Search finished").wait_for()

    with chromium.new_context() as context:
        page = context.new_page()
        page.route(lambda url: not url.startswith(site_url), block)
        page.on("pageerror", lambda error: faults.append(str(error)))
        page.on("response", lambda response: response.status < 400 or faults.append(response.url))
        page.goto(site_url)
        assert "Operations" in page.locator(".sidebar-tree .caption").all_text_contents()

        follow("article", "LICENSE", "Permission is hereby granted")
        follow(".sidebar-tree", "Examples", "raftmq dev")
        follow("article", "chord", "@app.task")
        follow(".sidebar-tree", "Python API", "raftmq.celery_errors")
        follow("article", "raftmq", "Import these names")
        assert set(raftmq.__all__) <= set(page.locator("article td a").all_inner_texts())

        search("poison")
        follow("#search-results", "Reliable tasks", "idempotent")
        search("declare_queue")  # an inherited method
        follow("#search-results", "raftmq.Client.declare_queue", "A synchronous client")
    assert faults == []
