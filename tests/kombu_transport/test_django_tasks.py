"""Tests of Django tasks in Celery workers.

The project's checks run in a subprocess, because Django can be configured only once per process.
"""

from __future__ import annotations

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.support.cluster import ROOT, python_environment
from tests.support.entry_points import python_path

PROJECT = "tests/kombu_transport/django_project"


HAS_TASKS = find_spec("django") and (find_spec("django.tasks") or find_spec("django_tasks"))


@pytest.mark.slow
@pytest.mark.skipif(not HAS_TASKS, reason="Django before version 6, without django-tasks")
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
