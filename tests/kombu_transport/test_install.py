"""Tests that every patch is listed, and that an application gets only those it needs."""

import functools
import re
import subprocess
import sys
from types import SimpleNamespace

import kombu
import pytest
from celery import Celery
from celery.concurrency import solo
from celery.worker.consumer import Consumer

from broker.testing.celery_worker import running_worker
from tests.kombu_transport.patch_tables import TABLES
from tests.support.cluster import ROOT

OTHER_BROKER = """
import sys
from celery import Celery
Celery(broker="memory://").WorkController(pool="solo", hostname="w1@test")
from kombu_transport import hooks, patching
shared = (*hooks.FIRST_APP_PATCHES, *hooks.SETTINGS_PATCHES)
print(patching._installed == {patch.target for patch in shared if "tenant" not in patch.target})
print("broker" in sys.modules)
"""


def test_architecture_page_lists_every_table_of_patches():
    page = (ROOT / "docs/internals/architecture.md").read_text()
    listed = re.findall(r"`(\w+_PATCHES)` in `([\w/]+)\.py`", page)
    assert listed
    assert {name: path.replace("/", ".") for name, path in listed} == TABLES


def test_bootstep_that_application_removed_stays_removed():
    class Quiet(Consumer):
        class Blueprint(Consumer.Blueprint):
            default_steps = tuple(s for s in Consumer.Blueprint.default_steps if "Heart" not in s)

    app = Celery(broker="memory://", set_as_current=False)
    worker = app.WorkController(pool="threads", hostname="w1@test", consumer_cls=Quiet)
    assert {"Heart", "Control"} & {step.alias for step in worker.consumer.steps} == {"Control"}


@pytest.mark.slow
def test_worker_of_another_broker_gets_no_worker_patches():
    done = subprocess.run([sys.executable, "-c", OTHER_BROKER], capture_output=True, text=True)
    assert (done.stdout, done.stderr) == ("True\nFalse\n", "")


@pytest.fixture
def app(single):
    with Celery(broker=single.url, backend=single.url, set_as_current=False) as app:
        app.conf.worker_hijack_root_logger = False
        yield app


@pytest.mark.slow
def test_worker_with_a_consumer_factory_runs_without_task_tracking(app, caplog):
    app.amqp.Consumer = functools.partial(kombu.Consumer, tag_prefix="shop")
    with running_worker(app, loglevel="WARNING"):
        assert app.signature("celery.accumulate", [1, 2]).delay().get(30) == [1, 2]
    assert "lacks app:amqp.Consumer, which RaftMQ needs for task tracking" in caplog.text


@pytest.mark.slow
def test_worker_with_an_unusual_pool_runs_without_reports(app, caplog):
    class Process:
        @property
        def pid(self):
            raise RuntimeError("the process is remote")

    class Pool(solo.TaskPool):
        _pool = SimpleNamespace(size=lambda: 1, _pool=[Process()])

    with running_worker(app, pool=Pool, loglevel="WARNING"):
        assert app.signature("celery.accumulate", [1, 2]).delay().get(30) == [1, 2]
    assert "which RaftMQ needs for worker reports" in caplog.text
