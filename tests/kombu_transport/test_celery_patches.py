"""Celery is extended before its first use, however the application imports it."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.cluster import Cluster

pytestmark = pytest.mark.slow

FIRST_GROUP = """
from broker.client import Client
waits, publish = [], Client.publish
Client.publish = lambda *args, **options: waits.append(1) or publish(*args, **options)
app.conf.task_default_queue = "first-group"
group(app.signature("work") for _ in range(20)).delay()
print(len(waits), app.control.purge())
"""
APP = "import sys; app = Celery(broker=sys.argv[1])"


def output_of(program: str, url: str) -> str:
    command = [sys.executable, "-c", program, url]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.mark.parametrize("names", ["Celery, group", "group, Celery"])
def test_first_group_is_batched(single: Cluster, names: str) -> None:
    assert output_of(f"from celery import {names}\n{APP}{FIRST_GROUP}", single.url) == "0 20\n"


def test_group_on_another_broker_does_not_load_the_client() -> None:
    program = f"""from celery import Celery, group\n{APP}
group(app.signature("work") for _ in range(3)).delay()
print("broker.client" in sys.modules, app.control.purge())
"""
    assert output_of(program, "memory://") == "False 3\n"
