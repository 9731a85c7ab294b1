"""Tests that Django settings can name either `raftmq` or `kombu_transport`."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cluster import python_environment

SETTINGS = """
import sys
package, middleware = sys.argv[1:]
USE_TZ = True
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}}
INSTALLED_APPS = [f"{package}.outbox"]
MIDDLEWARE = [f"{middleware}.django_middleware"]
TASKS = {"default": {"BACKEND": f"{package}.django_tasks.RaftMQBackend"}}
"""
PROGRAM = """
from celery import Celery
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application

get_wsgi_application()
app = Celery(broker="raftmq://127.0.0.1:1//")
worker = app.WorkController(pool="solo")
print("tasks:", *app.tasks)
print("steps:", *(type(step).__name__ for step in worker.steps))
call_command("migrate")
call_command("makemigrations", "--check", "--dry-run")
"""


@pytest.mark.slow
def test_project_switches_to_raftmq_names_without_migration(tmp_path: Path) -> None:
    (tmp_path / "settings.py").write_text(SETTINGS)
    environment = python_environment(DJANGO_SETTINGS_MODULE="settings", CELERY_SKIP_CHECKS="1")
    for names, migration in (
        (("kombu_transport", "kombu_transport.together"), "Applying raftmq_outbox.0001_initial"),
        (("raftmq", "raftmq"), "No migrations to apply"),
    ):
        command = [sys.executable, "-c", PROGRAM, *names]
        output = subprocess.check_output(command, cwd=tmp_path, env=environment, text=True)
        assert "Apply all migrations: raftmq_outbox" in output and migration in output
        assert {"raftmq.run_django_task", "OutboxThread"} <= set(output.split())
