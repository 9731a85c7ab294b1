"""Fixtures that run the dashboard in headless Chromium against real nodes.

A test fails if the dashboard logs a console error or sends a request to a host other than the
nodes.
"""

import os
import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from tests.support.cluster import Cluster, ClusterNode

sync_api = pytest.importorskip("playwright.sync_api", reason="Playwright is not installed")

CHROMIUM = os.environ.get("CHROMIUM") or shutil.which("chromium") or ""
FLAGS = [
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
]
WAIT_MS = 20_000

EXPECTED = (
    *("ERR_CONNECTION_REFUSED", "ERR_CONNECTION_RESET", "ERR_EMPTY_RESPONSE"),
    *("status of 400", "status of 401", "status of 404", "status of 409"),
)
"""Console errors that the browser itself logs for a stopped node or a rejected request."""
FIELD_ERROR = re.compile(r"unknown (?:query )?field|must be empty|is repeated|is empty: send")


@pytest.fixture(scope="session")
def chromium() -> Iterator[Any]:
    if not CHROMIUM:
        pytest.skip("there is no chromium on the path, nor in the variable CHROMIUM")
    with sync_api.sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=FLAGS)
        yield browser
        browser.close()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.wait_settled()
        yield cluster


Open = Callable[..., Any]


@pytest.fixture
def open_page(chromium: Any, cluster: Cluster) -> Iterator[Open]:
    """Yield a function that opens a dashboard tab: `open_page("#/queues", dark=True)`."""
    faults: list[str] = []
    contexts = []

    def open_page(
        place: str = "",
        *,
        node: ClusterNode | None = None,
        dark: bool = False,
        phone: bool = False,
    ) -> Any:
        size = {"width": 390, "height": 800} if phone else {"width": 1280, "height": 860}
        context = chromium.new_context(
            color_scheme="dark" if dark else "light", viewport=size, ignore_https_errors=True
        )
        contexts.append(context)
        context.set_default_timeout(WAIT_MS)
        page = context.new_page()
        page.on("pageerror", lambda error: faults.append(str(error)))
        page.listener = lambda told: faults.append(told.text) if told.type == "error" else None
        page.on("console", page.listener)
        page.on("request", lambda request: faults.extend(external_requests(request.url, cluster)))
        page.on("response", lambda response: faults.extend(rejected_fields(response)))
        page.goto(f"{(node or cluster.nodes[0]).http_url}/{place}")
        page.get_by_role("heading", level=1).wait_for()
        return page

    yield open_page
    for context in contexts:
        context.unroute_all(behavior="wait")
        context.close()
    assert [fault for fault in faults if not any(word in fault for word in EXPECTED)] == []


def rejected_fields(response: Any) -> list[str]:
    """Return the error if the dashboard has sent an unknown, repeated or empty field."""
    if response.status != 400:
        return []
    return [f"{response.url}: {found}" for found in FIELD_ERROR.findall(response.text())]


def external_requests(url: str, cluster: Cluster) -> list[str]:
    """Return an error in a list if the URL is not on a node; otherwise an empty list."""
    known = {urlsplit(node.http_url).netloc for node in cluster.nodes}
    parts = urlsplit(url)
    return [] if parts.scheme == "data" or parts.netloc in known else [f"asked {url}"]


@pytest.fixture
def pictures(tmp_path: Path) -> Path:
    """Return the screenshot directory: `PICTURES` if set, otherwise a temporary directory."""
    return Path(os.environ.get("PICTURES") or tmp_path)
