"""The programs and the commands of the manual run against a cluster, as they stand on its pages.

Sample addresses become those of the cluster. What a page takes for granted, such as a task or a
message to look at, is made before: see `GIVEN` and `a_used_cluster`.
"""

from __future__ import annotations

import itertools
import json
import re
import shlex
import shutil
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest
from celery import Celery

from broker.client import Client
from tests.end_to_end.test_cli import raftmq
from tests.support.cluster import ROOT, Cluster, free_port, python_environment

PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))]
BLOCK = re.compile(r"^```python\n(.*?)^```", re.MULTILINE | re.DOTALL)
URL = re.compile(r"raftmqs?://[\w.,:]+//(\?[^\"\s]*)?")

GIVEN = """
import celery, contextlib, datetime, sys, types
from datetime import timezone
from celery import Celery
from celery.exceptions import Reject, Retry
from dogpile.cache import make_region
from kombu import Exchange, Queue

URL = sys.argv[1]
app = Celery("given", broker=URL, backend=URL)
app.conf.broker_transport_options = {"confirm_publish": False}

@app.task(bind=True)
def remind(self, *words): ...

charge = refresh = handle = remind
shop = sys.modules["shop"] = types.ModuleType("shop")
shop.app, shop.add = app, remind
datetime, user, order, page, orders, row = datetime.datetime, 1, 2, 3, [4, 5], [6]
result = remind.delay()
self = remind
self.push_request(id="7", args=[], kwargs={}, called_directly=False, retries=0)

def price_of(article):
    return 4.2

class database:
    rows = []

    def write(*row, token):
        database.rows.append((row, token))
"""
"""What the programs on the pages use of the application around them."""

RUN = """
for number, block in enumerate(blocks):
    with contextlib.suppress(Retry):  # a task tells Celery so that it is to run again
        exec(compile(block, f"program {number}", "exec"), globals())
"""

LONG = ("dev", "demo", "node")
"""Commands that go on, or start a cluster of their own. They have tests of their own."""

CHANGES = tuple(["cluster", each] for each in ("add", "promote", "rebalance", "remove"))

pytestmark = pytest.mark.slow


def programs(page: Path) -> list[str]:
    return BLOCK.findall(page.read_text())


def commands(page: Path) -> list[str]:
    text = re.sub(r"^```.*?^```$", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)
    lines = re.findall(r"^ {4,}(?:\$ )?raftmq (\S.*)$", text.replace("\\\n", " "), re.MULTILINE)
    return [line for line in lines if line.split()[0] not in LONG]


@pytest.mark.parametrize(
    "page",
    # Those of security.md need a cluster with users: see test_security_page.py.
    [page for page in PAGES if programs(page) and page.stem != "security"],
    ids=lambda page: page.stem,
)
def test_programs_on_the_page_run(page: Path, calm_cluster: Cluster, tmp_path: Path) -> None:
    blocks = [URL.sub(calm_cluster.url, block) for block in programs(page)]
    program = tmp_path / "manual.py"
    program.write_text(f"{GIVEN}\nblocks = {blocks!r}\n{RUN}")
    done = subprocess.run(
        [sys.executable, program, calm_cluster.url],
        env=python_environment(),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr


def test_commands_on_the_pages_run(cluster: Cluster, tmp_path: Path) -> None:
    address = cluster.nodes[0].http_url
    lines = [line for page in PAGES for line in commands(page)]
    assert len(lines) > 25
    with Client(cluster.url) as client:
        client.cache("prices").put("tea", 4)
        client.lock("stock/17", ttl=60.0).acquire()
        client.add_user("shop", {"shop": "app"})
        client.declare_queue("celery.failed")
        client.declare_queue("mail")
        with Celery(broker=cluster.url) as app:
            app.send_task("add", task_id="7")
        (message,) = client.browse("celery").messages
        for line in lines:
            line = URL.sub(cluster.url, line).replace("http://192.0.2.1:7652", address)
            line = re.sub(r"192\.0\.2\.\d+:\d+", lambda _: f"127.0.0.1:{free_port()}", line)
            line = line.replace("NUMBER", str(message.id)).replace("ID", "7")
            line = re.sub(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "7", line)
            assert "192.0.2" not in line and "example" not in line
            words = shlex.split(line.partition(" >/")[0], comments=True)
            here = {"RAFTMQ_URL": cluster.url, "RAFTMQ_HTTP_URL": address}
            done = raftmq(*words, cwd=tmp_path, **here)
            if "add --yes" in done.stderr:  # in a terminal it asks
                done = raftmq(*words, "--yes", cwd=tmp_path, **here)
            # One change of the members waits for another; tests/end_to_end/test_members.py does.
            busy = words[:2] in CHANGES and done.returncode == 1
            # It finds what the other commands have left.
            advised = words == ["doctor"] and done.returncode == 1 and "warning" in done.stdout
            # No worker runs here, so no task has a result that could be run again or deleted.
            waits = words[0] == "task" and "result of task '7'" in done.stderr
            assert done.returncode == 0 or busy or advised or waits, (line, done.stderr)


HTTP = [ROOT / "docs" / name for name in ("http.md", "other-languages.md")]
SAMPLES = {
    "d946d06b-...": r'"task_id":"([^"]+)"',
    "n1.Vb3kQ...": r'"receipt":"([^"]+)"',
    "1841024314930177": r'^{"token":(\d+)',
}
"""What requests on these pages take from the answers before them."""


def test_requests_on_the_pages_are_answered(calm_cluster: Cluster) -> None:
    """As `curl` sends them, but without it, since it may be missing."""
    text = "\n".join(page.read_text() for page in HTTP).replace("\\\n", " ")
    found = re.findall(r"^ {4,}(?:\$ )?curl (\S.*)$", text, re.MULTILINE)
    # test_web_users.py logs in, and test_http_programs.py has tasks that fail.
    found = [line for line in found if " -u " not in line and "/again" not in line]
    assert len(found) > 4
    with Client(calm_cluster.url) as client:
        client.declare_queue("celery")
        client.publish(b"", routing_key="celery")
        client.tasks.mark_deploy("3f2a1c")
        client.cache("prices").put("tea", 4)
        lock = client.lock("stock/17", ttl=60.0)
        lock.acquire()
        said = {"1841024314930176": str(lock.token)}
        for line in found:
            words = shlex.split(
                line.replace("http://192.0.2.1:7652", calm_cluster.nodes[0].http_url)
            )
            options = dict(itertools.pairwise(words))
            (url,) = (word for word in words if word.startswith("http"))
            assert url.startswith("http://127.0.0.1:")
            request = urllib.request.Request(
                _as_answered(url, said),
                _as_answered(options.get("-d", ""), said).encode() or None,
                {"Content-Type": "application/json"},
                method=options.get("-X"),
            )
            with urllib.request.urlopen(request, timeout=20) as answer:
                assert answer.status == 200
                text = answer.read().decode()
                json.loads(text)
            for sample, field in SAMPLES.items():
                if given := re.search(field, text):
                    said[sample] = given[1]
        assert said.keys() >= SAMPLES.keys()


def _as_answered(text: str, said: dict[str, str]) -> str:
    """A request of the page, with what the answers before it have said."""
    for sample, value in said.items():
        text = text.replace(sample, value)
    return text


@pytest.mark.skipif(shutil.which("node") is None, reason="there is no JavaScript here")
def test_the_program_in_javascript_runs(calm_cluster: Cluster) -> None:
    (block,) = re.findall(r"^```js\n(.*?)^```", HTTP[1].read_text(), re.MULTILINE | re.DOTALL)
    program = block.replace("http://192.0.2.1:7652", calm_cluster.nodes[0].http_url)
    with Client(calm_cluster.url) as client:
        client.declare_queue("orders")
        client.purge_queue("orders")
        done = subprocess.run(
            ["node", "--input-type=module", "--eval", program],
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert (done.stdout, done.returncode) == ("make coffee\n", 0), done.stderr
        assert client.declare_queue("orders", passive=True).messages == 0
