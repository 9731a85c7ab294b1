"""Tests that every patch is listed, and that an application gets only those it needs."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest
from celery import Celery
from celery.worker.consumer import Consumer

from tests.kombu_transport.patch_tables import TABLES
from tests.support.cluster import ROOT

OTHER_BROKER = """
import sys
from celery import Celery
Celery(broker="memory://").WorkController(pool="solo", hostname="w1@test")
from kombu_transport import hooks, patching
shared = (*hooks.FIRST_APP_PATCHES, *hooks.SETTINGS_PATCHES)
print(patching._installed == {patch.target for patch in shared})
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
