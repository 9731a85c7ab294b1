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
TRACES = """
import logging, os, signal, sys, threading, warnings
import celery, pytest
from celery.utils.log import get_task_logger
from kombu.asynchronous import get_event_loop
from shop import app

other = celery.Celery("other")
found = {}

@app.task
def chat():
    get_task_logger("shop").info("from a task")
    logging.getLogger("shop.db").warning("from a library")
    return app.conf.broker_url

def process_state():
    loggers = map(logging.getLogger, ("", "celery", "celery.task"))
    return {
        "loggers": [(each.handlers[:], each.level, each.propagate) for each in loggers],
        "streams": (sys.stdout, sys.stderr, warnings.showwarning),
        "signals": [signal.getsignal(each) for each in signal.valid_signals()],
        "environment": {**os.environ, "PYTEST_CURRENT_TEST": ""},
        "celery": (celery.current_app.main, celery._state.default_app, get_event_loop()),
        "queues": list(app.amqp.queues.consume_from),
        "options": app.conf.broker_transport_options,
        "threads": {each for each in threading.enumerate() if "raftmq" not in each.name},
    }

def test_before():
    found.update(process_state())

@pytest.mark.parametrize("pool", ["solo", "threads", "prefork"])
def test_logs_and_warnings_are_captured(raftmq_worker, monkeypatch, caplog, recwarn, pool):
    monkeypatch.setenv("SHOP", "open")
    caplog.set_level(logging.INFO)
    raftmq_worker(app, pool=pool, queues="chat")
    chat.apply_async(queue="chat", task_id="same").get(timeout=20)
    warnings.warn("old", FutureWarning)
    assert recwarn.pop(FutureWarning)
    if pool != "prefork":
        assert [caplog.messages.count(f"from a {each}") for each in ("task", "library")] == [1, 1]
    app.control.revoke("same", reply=True, limit=1, timeout=20)

def test_log_options_apply(raftmq_worker, tmp_path):
    raftmq_worker(app, loglevel="INFO", logfile=str(tmp_path / "log"))
    chat.delay().get(timeout=20)
    assert (tmp_path / "log").read_text().count("from a task") == 1

def test_shutdown_command_ends_with_its_test(raftmq_worker):
    worker = raftmq_worker(app)
    app.control.shutdown()
    worker._exited.result(20)

def test_next_worker_runs(raftmq_worker):
    raftmq_worker(app)
    assert chat.delay().get(timeout=20)

def test_after(caplog):
    assert process_state() == found
    chat()
    assert caplog.messages == ["from a library"]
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


def test_worker_leaves_the_process_as_it_found_it(run: Run) -> None:
    process = run("-vv", "--tb=short", "-W", "error", shop=SHOP, test_traces=TRACES)
    said, _ = process.communicate(timeout=120)
    assert "8 passed" in said and process.returncode == 0, said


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
