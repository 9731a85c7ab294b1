"""Tests that `install` lists every patch and applies only those an application needs."""

from __future__ import annotations

import subprocess
import sys
from importlib import import_module

import pytest
from celery import Celery

from kombu_transport.install import PATCHES, missing_names

OTHER_BROKER = """
import sys
from celery import Celery
Celery(broker="memory://").WorkController(pool="solo", hostname="w1@test")
from kombu_transport import install
print(*sorted({p.moment.name for p in install.PATCHES if p.target in install._installed}))
print("broker" in sys.modules)
"""


@pytest.mark.parametrize("patch", PATCHES, ids=lambda patch: patch.target)
def test_each_patch_refers_to_existing_wrapper_function(patch):
    module, _, function = patch.wrapper.partition(":")
    assert callable(getattr(import_module(f"kombu_transport.{module}"), function))


def test_installed_celery_has_every_attribute_that_transport_needs():
    app = Celery(broker="memory://", set_as_current=False)
    consumer = app.WorkController(pool="threads", hostname="w1@test").consumer
    assert missing_names(app=app, consumer=consumer) == []


@pytest.mark.slow
def test_worker_of_another_broker_gets_no_worker_patches():
    done = subprocess.run([sys.executable, "-c", OTHER_BROKER], capture_output=True, text=True)
    assert (done.stdout, done.stderr) == ("FIRST_APP\nFalse\n", "")
