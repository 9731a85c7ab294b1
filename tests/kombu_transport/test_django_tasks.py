"""Tests of Django tasks in Celery workers.

The project's checks run in a subprocess, because Django can be configured only once per process.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cluster import ROOT, Cluster, python_environment
from tests.support.entry_points import python_path

PROJECT = "tests/kombu_transport/django_project"


pytestmark = pytest.mark.slow

WITHOUT_PROJECT = """
import sys
import raftmq.django_tasks
from broker.testing.celery_worker import running_worker
from celery import Celery

app = Celery(broker=sys.argv[1], backend=sys.argv[1])

@app.task
def add(x, y):
    return x + y

with running_worker(app):
    assert add.delay(2, 3).get(timeout=30) == 5
"""


@pytest.mark.parametrize("prefix", ["", "outbox_"], ids=["plain", "outbox"])
def test_django_project_checks_pass(prefix: str, tmp_path: Path) -> None:
    settings = f"{PROJECT.replace('/', '.')}.{prefix}settings"
    checks = f"{PROJECT}/{prefix}checks.py"
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", checks],
        cwd=ROOT,
        env=python_environment(
            **python_path(tmp_path),
            DJANGO_SETTINGS_MODULE=settings,
            PROJECT_DATABASE=str(tmp_path / "db.sqlite3"),
        ),
        capture_output=True,
        text=True,
        timeout=240,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_imported_backend_does_not_stop_worker_without_django_settings(single: Cluster) -> None:
    command = [sys.executable, "-c", WITHOUT_PROJECT, single.url]
    subprocess.run(command, cwd=ROOT, env=python_environment(), timeout=120, check=True)
