"""Tests the documentation site that `make site` has built."""

import re
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import Any

import pytest

import raftmq
from docgen.site.manual import ROOT, SITE

pytestmark = pytest.mark.browser


@pytest.fixture(scope="module")
def site_url() -> Iterator[str]:
    """Serve the site below a path, so that links must be relative."""
    assert (SITE / "index.html").exists(), "run `make site` first"
    handler = partial(SimpleHTTPRequestHandler, directory=SITE.parent)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/{SITE.name}/"
        server.shutdown()


@pytest.fixture
def page(chromium: Any, site_url: str) -> Iterator[Any]:
    """Yield a tab that fails the test on a script error, a missing file or an outside request."""
    faults: list[str] = []

    def block(route: Any) -> None:
        faults.append(route.request.url)
        route.abort()

    with chromium.new_context(permissions=["clipboard-read", "clipboard-write"]) as context:
        page = context.new_page()
        page.route(lambda url: not url.startswith(site_url), block)
        page.on("pageerror", lambda error: faults.append(str(error)))
        page.on("response", lambda response: response.status < 400 or faults.append(response.url))
        yield page
    assert faults == []


def test_site_can_be_browsed_and_searched_offline(page: Any, site_url: str) -> None:
    def follow(area: str, link: str, text: str) -> None:
        with page.expect_navigation():
            page.locator(area).get_by_role("link", name=link, exact=True).first.click()
        assert text in page.locator("article").inner_text()

    def search(query: str) -> None:
        page.get_by_placeholder("Search").fill(query)
        page.keyboard.press("Enter")
        page.get_by_text("Search finished").wait_for()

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


def test_home_page_opens_with_summary_configuration_and_dashboard(page: Any, site_url: str) -> None:
    page.goto(site_url)
    article = page.locator("article")
    summary, code = article.locator("p").first, article.locator("pre").first
    picture = article.get_by_alt_text("The dashboard")
    assert summary.inner_text().startswith("RaftMQ is a replicated message broker")
    assert "broker=URL, backend=URL" in code.inner_text()
    for width in (1280, 390):
        page.set_viewport_size({"width": width, "height": 800})
        top, middle, bottom = (part.bounding_box()["y"] for part in (summary, code, picture))
        assert top < middle < bottom < 700
        assert page.evaluate("document.documentElement.scrollWidth") <= width

    headings = re.findall(r"^## (.+)", (ROOT / "README.md").read_text(), re.MULTILINE)
    assert set(headings) < {text.rstrip("¶") for text in article.locator("h2").all_text_contents()}
    assert "make demo" in article.locator("#try-the-demo").inner_text()


FIRST_RESULTS = {
    "backup": "docs/operations/backup",
    "TLS": "docs/operations/security",
    "retry": "docs/guides/debugging-failures",
    "Django": "docs/guides/django",
    "certificate": "docs/operations/security",
    "cron": "docs/guides/periodic-tasks",
    "Flower": "docs/guides/dashboard",
    "helm": "docs/operations/kubernetes",
    "lock": "docs/guides/locks",
    "periodic tasks": "docs/guides/periodic-tasks",
    "pytest": "docs/guides/testing",
    "rate limit": "docs/guides/fairness-and-rate-limits",
    "Redis": "docs/guides/migrating",
    "upgrading": "docs/operations/upgrades",
    # A guide that only mentions a name must not displace the page or entry of that name.
    "guarantees": "docs/reference/guarantees",
    "result backend": "docs/reference/celery",
    "architecture": "docs/internals/architecture",
    "raftmq task retry": "docs/reference/commands",
    "safe_defaults": "api/raftmq/safe_defaults",
}
SEARCH_ALL = """queries => queries.map(query => {
    DOCUMENTATION_OPTIONS.SHOW_SEARCH_SUMMARY = false;
    const results = document.getElementById("search-results");
    results.replaceChildren();
    history.replaceState(null, "", `?q=${query}`);
    Search.init();
    return [query, results.querySelector("a").getAttribute("href").split(".html")[0]];
})"""
"""Runs the searches without reloading the index, or downloading each result for its summary."""


def test_search_ranks_the_page_on_the_subject_first(page: Any, site_url: str) -> None:
    page.goto(f"{site_url}search.html")
    found = page.evaluate(SEARCH_ALL, list(FIRST_RESULTS))
    assert dict(found) == FIRST_RESULTS


def test_copy_button_copies_code_without_prompts_or_output(page: Any, site_url: str) -> None:
    def copy(name: str, text: str) -> str:
        page.goto(f"{site_url}{name}.html")
        assert page.locator("article .copybtn").count() == page.locator("article pre").count()
        page.locator("div.highlight", has_text=text).first.get_by_role("button").click()
        return str(page.evaluate("navigator.clipboard.readText()"))

    assert f"```python\n{copy('index', '@app.task')}\n```" in (ROOT / "README.md").read_text()
    command = "raftmq task failures --since deploy"
    assert copy("docs/guides/debugging-failures", f"$ {command}") == command
    assert re.search(r"curl .*\\\n +\S", copy("docs/guides/http", '"dry_run"'))
    assert copy("docs/reference/installation", "# systemctl disable").startswith("systemctl")
