"""Tests for the dashboard's static files: serving, size and forbidden constructs."""

import asyncio
import gzip
import hashlib
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
from aiohttp import ClientResponse
from aiohttp.test_utils import TestClient, TestServer

from broker.http.app import application
from broker.http.dashboard import POLICY, read_files
from tests.broker.http.fake_engine import CLUSTER, View
from tests.support.cluster import ROOT

FOLDER = ROOT / "broker" / "dashboard"
FILES = sorted(path for path in FOLDER.rglob("*") if path.is_file())
OWN = [path for path in FILES if path.parent == FOLDER]
BROWSER = {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8", "Accept-Encoding": "gzip, br"}
BYTES_MAX = 335_000
COMPRESSED_MAX = 126_000


def ask(path: str, view: View | None = None, **headers: str) -> tuple[ClientResponse, bytes]:
    async def one() -> tuple[ClientResponse, bytes]:
        server = TestServer(application(view or View()))
        async with TestClient(server, auto_decompress=False) as client:
            answer = await client.get(path, headers=headers, allow_redirects=False)
            return answer, await answer.read()

    return asyncio.run(one())


def test_index_serves_html_to_browsers_and_json_to_others() -> None:
    answer, body = ask("/", **BROWSER)
    assert (answer.status, answer.content_type) == (200, "text/html")
    assert gzip.decompress(body) == (FOLDER / "index.html").read_bytes()
    for accept in ("*/*", "application/json"):
        answer, body = ask("/", Accept=accept)
        assert (answer.status, answer.content_type) == (200, "application/json")
        assert "GET /status" in json.loads(body)["paths"]


@pytest.mark.slow
def test_static_files_are_served_with_etags() -> None:
    for name, file in read_files().items():
        answer, body = ask(f"/page/{name}", **{"Accept-Encoding": "identity"})
        assert (answer.status, body) == (200, file.content)
        assert answer.content_type == file.content_type
        again, nothing = ask(f"/page/{name}", **{"If-None-Match": answer.headers["ETag"]})
        assert (again.status, nothing) == (304, b"")


@pytest.mark.parametrize("path", ["/page/none.js", "/page/..%2Fconfig.py", "/page/vendor/LICENCES"])
def test_unlisted_files_are_not_served(path: str) -> None:
    answer, body = ask(path, **BROWSER)
    assert answer.status == 404
    assert "Not Found" in json.loads(body)["error"]


def test_all_referenced_files_exist() -> None:
    names = set(read_files())
    index = (FOLDER / "index.html").read_text()
    assert set(re.findall(r'(?:src|href)="page/([^"]+)"', index)) <= names
    for path in OWN:
        if path.suffix == ".js":
            assert set(re.findall(r'from "\./([^"]+)"', path.read_text())) <= names, path.name


def test_content_security_policy_allows_connections_only_to_nodes() -> None:
    n1 = CLUSTER.nodes[0]
    pages = ["n1.example.com:7652", "192.0.2.2:7652", "", "x:1; script-src *"]
    nodes = [msgspec.structs.replace(n1, page=page) for page in pages]
    view = View()
    view.members = lambda: msgspec.structs.replace(CLUSTER, nodes=nodes)
    answer, _ = ask("/", view=view, **BROWSER)
    connect = "connect-src 'self' n1.example.com:7652 192.0.2.2:7652;"
    policy = answer.headers["Content-Security-Policy"]
    assert policy == POLICY.replace("connect-src 'self';", connect)


@pytest.mark.parametrize("path", ["/", "/page/app.js", "/status", "/nowhere"])
def test_every_response_has_security_headers(path: str) -> None:
    answer, _ = ask(path, **BROWSER)
    assert answer.headers["Content-Security-Policy"] == POLICY
    assert "'unsafe" not in POLICY and "*" not in POLICY
    assert answer.headers["X-Content-Type-Options"] == "nosniff"
    assert answer.headers["Referrer-Policy"] == "no-referrer"
    assert answer.headers["Cache-Control"] in ("no-store", "no-cache")


def test_minified_scripts_preserve_line_numbers() -> None:
    served = read_files()["app.js"].content.decode().split("\n")
    source = (FOLDER / "app.js").read_text().split("\n")
    assert len(served) == len(source)
    assert all(line in written for line, written in zip(served, source, strict=True))
    assert served[0] == "", "comments are left out"


def test_dashboard_stays_within_size_budget() -> None:
    files = read_files().values()
    assert sum(len(file.content) for file in files) <= BYTES_MAX
    assert sum(len(file.compressed) for file in files) <= COMPRESSED_MAX


@pytest.mark.parametrize("path", OWN, ids=lambda path: path.name)
def test_dashboard_has_no_html_injection_sinks(path: Path) -> None:
    """Preact escapes all values unless one of these constructs is used."""
    text = path.read_text()
    makes_html = r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|srcdoc|DOMParser"
    assert not re.findall(rf"{makes_html}|\beval\b|new Function|javascript:|style=\"", text)
    assert re.findall(r"https?://[^\"' ]+", text) in ([], ["http://www.w3.org/2000/svg"])


def test_vendored_libraries_match_checksums() -> None:
    sums = (FOLDER / "vendor" / "SHA256SUMS").read_text().split()
    known = dict(zip(sums[1::2], sums[::2], strict=True))
    served = {path.name for path in FILES if path.parent != FOLDER} - {"LICENCES", "SHA256SUMS"}
    assert known.keys() == served
    for name, digest in known.items():
        content = (FOLDER / "vendor" / name).read_bytes()
        assert hashlib.sha256(content).hexdigest() == digest, name


@pytest.mark.slow
def test_wheel_contains_all_dashboard_files(tmp_path: Path) -> None:
    pytest.importorskip("setuptools")
    build = ["setup.py", "-q", "build_py", "-d", str(tmp_path)]
    environment = {**os.environ, "PYTHONDONTWRITEBYTECODE": "1"}
    subprocess.run([sys.executable, *build], cwd=ROOT, env=environment, check=True, timeout=60)
    built = tmp_path / "broker" / "dashboard"
    assert {path.relative_to(FOLDER) for path in FILES} == {
        path.relative_to(built) for path in built.rglob("*") if path.is_file()
    }
