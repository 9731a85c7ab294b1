"""Tests that RaftMQ's threads survive the loss of their Django database connections."""

import json
import subprocess
import sys

import pytest

from tests.kombu_transport.lifecycle.backends import postgresql
from tests.support.cluster import python_environment

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, json, queue, sys, types
import celery, django
from django.conf import settings
from django.core.management import call_command
from django.db import connection

settings.configure(
    INSTALLED_APPS=["django_celery_results"], DATABASES={"default": json.loads(sys.argv[2])}
)
django.setup()
call_command("migrate", verbosity=0)
from kombu_transport.aio import send, wait
from kombu_transport.worker.bootsteps.beat_thread import BeatThread

def disconnect_others():
    connection.cursor().execute(
        "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity "
        "WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
    )

def route(name, *args, **options):
    connection.cursor().execute("SELECT 1")
    if name == "periodic":
        routed.put(name)
        resumed.get()

routed, resumed = queue.Queue(), queue.Queue()
app = celery.Celery("shop", broker=sys.argv[1], backend="django-db")
app.conf.task_routes = [route]
app.conf.beat_schedule = {"often": {"task": "periodic", "schedule": 0.1}}
app.backend.mark_as_done("finished", 5)
worker = types.SimpleNamespace(app=app)
BeatThread(worker).start(worker)
for _ in range(3):
    asyncio.run(send(app.signature("sent")))
    print(asyncio.run(wait(app.AsyncResult("finished"), 20)), routed.get(timeout=20))
    disconnect_others()
    resumed.put(None)
"""


@pytest.fixture(scope="module")
def database(tmp_path_factory):
    with postgresql(tmp_path_factory.mktemp("postgresql")) as database:
        yield database


@pytest.mark.parametrize("options", [{}, {"CONN_MAX_AGE": None, "CONN_HEALTH_CHECKS": True}])
def test_send_wait_and_scheduler_reconnect(single, database, options):
    command = [sys.executable, "-c", PROGRAM, single.url, json.dumps(database | options)]
    done = subprocess.run(
        command, env=python_environment(), capture_output=True, text=True, timeout=90
    )
    assert done.stdout == "5 periodic\n" * 3, done.stderr
