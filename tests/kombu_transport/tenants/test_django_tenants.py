"""Runs the checks on PostgreSQL, in a subprocess because they configure Django."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.kombu_transport.lifecycle.backends import postgresql
from tests.support.cluster import ROOT, die_with_parent, python_environment

OWN_SCOPE = f"{__package__}.tasks.current_schema"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("checks", "scope"),
    [
        pytest.param("checks.py", "", id="tenant-schemas-celery"),
        pytest.param("plain_checks.py", "", id="alone"),
        pytest.param("checks.py", OWN_SCOPE, id="own-scope", marks=pytest.mark.long),
    ],
)
def test_two_tenants_use_every_task_feature(single, tmp_path, checks, scope):
    with postgresql(tmp_path) as server:
        environment = python_environment(
            DJANGO_SETTINGS_MODULE=f"{__package__}.settings",
            RAFTMQ_TEST_URL=single.url,
            TENANTS_DATABASE=json.dumps(server),
            TENANTS_SCOPE=scope,
        )
        environment["PYTHONPATH"] = os.pathsep.join(sys.path)  # may select a version of Celery
        command = [sys.executable, "-m", "pytest", Path(__file__).with_name(checks), "-q"]
        command += ["--tb=short", "--basetemp", tmp_path / "checks", "-p", "no:cacheprovider"]
        done = subprocess.run(command, cwd=ROOT, env=environment, preexec_fn=die_with_parent)
    assert done.returncode == 0, "a check failed; see the captured output"


ON_SQLITE = """
import asyncio, celery, django
from django.conf import settings
settings.configure(
    INSTALLED_APPS=["django.contrib.contenttypes"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
)
django.setup()
import django_tenants.postgresql_backend.base  # as the models of django-tenants do
from kombu_transport.aio import send
app = celery.Celery(broker="memory://")
asyncio.run(send(app.signature("work")))
print(app.control.purge())
"""


@pytest.mark.slow
def test_async_send_works_if_tenant_models_use_another_database_backend():
    done = subprocess.run([sys.executable, "-c", ON_SQLITE], capture_output=True, text=True)
    assert done.stdout == "1\n", done.stderr
