"""Tests that RaftMQ tolerates changes to the Celery functions that it wraps or overrides."""

import inspect
import json
import os
import re
import shutil
import urllib.request
from pathlib import Path
from types import SimpleNamespace

import celery
import pytest

from kombu_transport.beat import RaftMQScheduler
from kombu_transport.message import Message
from kombu_transport.results.backend import RaftMQBackend
from kombu_transport.worker.execution.consumer import TaskConsumer, with_task_consumer
from kombu_transport.worker.execution.request import TrackedRequest
from tests.end_to_end.operations import error_of
from tests.kombu_transport.patch_tables import TABLES, patches_in
from tests.support.celery_worker import Worker
from tests.support.cluster import eventually, python_environment


def accepts_any_arguments(function):
    parameters = inspect.signature(function, follow_wrapped=False).parameters.values()
    return {each.kind.name for each in parameters} >= {"VAR_POSITIONAL", "VAR_KEYWORD"}


@pytest.mark.parametrize("table", TABLES)
def test_wrappers_accept_new_arguments(table):
    for wrap in (patch.wrapper for patch in patches_in(table)):
        original = object if wrap is with_task_consumer else lambda: None
        assert accepts_any_arguments(wrap(original, SimpleNamespace(raftmq=None))), wrap


@pytest.mark.parametrize(
    "kind", [TrackedRequest, TaskConsumer, Message, RaftMQBackend, RaftMQScheduler]
)
def test_delegating_overrides_accept_new_arguments(kind):
    overrides = [
        method
        for name, method in vars(kind).items()
        if inspect.isfunction(method) and name[:2] != "__" and "super" in method.__code__.co_names
    ]
    assert overrides
    assert [each.__name__ for each in overrides if not accepts_any_arguments(each)] == []


def later_worker(cluster, folder, edits):
    """Return a worker that runs a copy of Celery in which the given strings are replaced."""
    copy, unused = folder / "later" / "celery", set(edits)
    shutil.copytree(Path(celery.__file__).parent, copy)
    for path in copy.rglob("*.py"):
        for old, new in edits.items():
            if old in (text := path.read_text()):
                path.write_text(text.replace(old, new))
                unused.discard(old)
    assert not unused
    search = os.pathsep.join([str(copy.parent), python_environment()["PYTHONPATH"]])
    return Worker(
        cluster.url,
        folder,
        pool="prefork",
        mingle=True,
        configuration={
            "result_backend": cluster.url,
            "task_ignore_result": False,
            "broker_transport_options": {"unknown_task_wait": 0},
        },
        environment={"PYTHONPATH": search},
    )


@pytest.fixture
def app(single):
    with celery.Celery(broker=single.url, backend=single.url, set_as_current=False) as app:
        yield app


@pytest.mark.slow
def test_worker_forwards_new_arguments(single, app, tmp_path):
    edits = {
        "def send_hello(self, c": "def send_hello(self, c, added",
        "self.send_hello(c": "self.send_hello(c=c, added=1",
        "def update_strategies(self": "def update_strategies(self, added",
        ".update_strategies(": ".update_strategies(1",
        "unknown_task(self, body, message, exc": "unknown_task(self, body, message, added, exc",
        "on_unknown_task(None, message, exc": "on_unknown_task(None, message, exc=exc, added=1",
    }
    with later_worker(single, tmp_path, edits) as worker:
        worker.wait_ready()
        last = (app.signature("unknown") | app.signature("celery.accumulate")).delay()
        eventually(last.failed, 30, "the rest of the chain to fail")
        eventually(lambda: "Received unregistered task" in worker.log(), 30, "Celery's handler")


def wait_for_warning(cluster, text):
    def is_shown():
        with urllib.request.urlopen(f"{cluster.nodes[0].http_url}/overview") as response:
            return any(text in each["text"] for each in json.load(response)["findings"])

    eventually(is_shown, 30, f"a warning with {text!r}")


def run_chord(app):
    echo = app.signature("celery.accumulate", kwargs={"index": 0})
    assert celery.chord([echo.clone([1]), echo.clone([2])], echo).delay().get(30) == [1, 2]


@pytest.mark.slow
def test_worker_without_minor_names_keeps_other_features(single, app, tmp_path):
    minor = ("_task_stack", "as_task_v2", "send_hello")
    edits = {name: f"{name}_2" for name in minor}
    edits |= {
        "_state = None\n    _pool = None": "_state = None",
        "self.eventer": "self.events",
        " fun = task if": " f = task if",
        "retval = fun(": "retval = f(",
    }
    with later_worker(single, tmp_path, edits) as worker:
        worker.wait_ready()
        run_chord(app)
        last = (app.signature("unknown") | app.signature("celery.accumulate")).delay()
        eventually(last.failed, 30, "the rest of the chain to fail")
        wait_for_warning(single, "build_tracer().fun, which RaftMQ needs for one outcome per run")
        wait_for_warning(single, "Other affected features: 3.")
        assert len(set(re.findall("which RaftMQ needs for.*", worker.log()))) == 6
        assert "Mingle.send_hello, which RaftMQ needs for startup during an outage" in worker.log()
        assert "lacks celery.concurrency.base" in error_of(single, "worker resize w1@test 2")


@pytest.mark.slow
def test_worker_without_task_tracking_runs_tasks(single, app, tmp_path):
    with later_worker(single, tmp_path, {"_announce_revoked": "_report_revoked"}) as worker:
        worker.wait_ready()
        run_chord(app)
        wait_for_warning(single, "Request._announce_revoked, which RaftMQ needs for task tracking")


@pytest.mark.slow
def test_worker_without_safe_deploys_fails_incompatible_call(single, app, tmp_path):
    """If the request still rejected the call, Celery would discard it without a final state."""
    with later_worker(single, tmp_path, {"on_invalid_task": "on_bad_task"}) as worker:
        worker.wait_ready()
        result = app.send_task("tests.support.celery_app.add", [1, 2, 3])
        assert isinstance(result.get(30, propagate=False), TypeError)
        wait_for_warning(single, "consumer:on_invalid_task, which RaftMQ needs for safe deploys")
