"""Tests for the pytest fixtures, run in a sample project that discovers them as a plugin."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.cluster import eventually, python_environment
from tests.support.entry_points import python_path

pytestmark = pytest.mark.slow

SHOP = """
from celery import Celery

app = Celery("shop", broker="memory://", backend="cache+memory://")
app.conf.update(task_always_eager=True, broker_use_ssl={"ca_certs": "ca.crt"})

@app.task(bind=True)
def add(self, x, y):
    return [x + y, self.request.is_eager]
"""
TESTS = """
import pytest
from broker.client import Client
from celery import Celery
from shop import add, app

@pytest.mark.parametrize("x", range(3))
def test_a_worker_runs_tasks(raftmq_worker, x):
    raftmq_worker(app)
    assert add.delay(x, 2).get(timeout=20) == [x + 2, False]

def test_two_applications(raftmq_worker):
    other = Celery("other", broker="memory://", set_as_current=False)

    @other.task
    def ping():
        return "pong"

    raftmq_worker(app)
    raftmq_worker(other, queues="others")
    assert ping.apply_async(queue="others").get(timeout=20) == "pong"
    assert add.delay(1, 2).get(timeout=20) == [3, False]

def test_the_application_has_its_own_settings_again():
    assert (app.conf.broker_url, app.conf.result_backend) == ("memory://", "cache+memory://")
    assert app.connection().transport_cls == "memory"
    assert add.delay(1, 2).get() == [3, True]

@pytest.mark.parametrize("again", range(2))
def test_each_test_finds_nothing(raftmq_url, again):
    with Client(raftmq_url) as client:
        own = [each for each in client.inspect("queues") if each["vhost"] == client.address.vhost]
        assert own == []
        client.declare_queue("orders")
        assert client.results.get("order") is None
        client.results.put("order", b"paid")
"""
HANGS = """
import pathlib, time

def test_hangs(raftmq_url):
    pathlib.Path("url").write_text(raftmq_url)
    time.sleep(600)
"""
PASSES = "def test_passes():\n    pass\n"
MODULES = """
import sys

def pytest_unconfigure():
    print("loaded:", sorted({"zmq", "kombu", "celery", "lmdb", "msgspec"} & {*sys.modules}))
"""

Run = Callable[..., "subprocess.Popen[str]"]


@pytest.fixture
def run(tmp_path: Path) -> Run:
    """Provide a function that starts pytest in a project with the given files."""
    found = python_path(tmp_path / "installed")
    project = tmp_path / "project"
    temporary = tmp_path / "temporary"

    def start(*words: str, settings: dict[str, str] | None = None, **files: str):
        for folder in (project, temporary):
            folder.mkdir()
        for name, text in files.items():
            (project / f"{name}.py").write_text(text)
        return subprocess.Popen(
            [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *words],
            cwd=project,
            env=python_environment(**found, TMPDIR=str(temporary), **(settings or {})),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    return start


@pytest.mark.parametrize("words", [[], ["-n", "2"]], ids=["alone", "xdist"])
def test_fixtures_run_tasks_on_real_node(run: Run, tmp_path: Path, words: list[str]) -> None:
    # Celery gives the environment variable precedence over the application's setting.
    process = run(*words, settings={"CELERY_BROKER_URL": "memory://"}, shop=SHOP, test_shop=TESTS)
    said, _ = process.communicate(timeout=120)
    assert process.returncode == 0, said
    assert "7 passed" in said
    assert list((tmp_path / "temporary").glob("raftmq-tests-*")) == []


def test_node_exits_when_pytest_is_killed(run: Run, tmp_path: Path) -> None:
    process = run(test_hangs=HANGS)
    url = tmp_path / "project" / "url"
    eventually(url.exists, 60, "the test begins")
    data = tmp_path / "temporary"
    assert len(list(data.glob("raftmq-tests-*"))) == 1
    os.kill(process.pid, signal.SIGKILL)
    process.communicate(timeout=20)
    eventually(lambda: not list(data.glob("raftmq-tests-*")), 20, "the node removes its data")


def test_unused_plugin_imports_no_dependencies(run: Run) -> None:
    said, _ = run("-s", conftest=MODULES, test_passes=PASSES).communicate(timeout=60)
    assert "1 passed" in said
    assert "loaded: []" in said
