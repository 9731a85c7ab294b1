"""Tests that `RETRY` does not overwrite the outcome of the retry in other result backends."""

import json
import re
import subprocess
import sys
import uuid
from contextlib import ExitStack

import pytest

from tests.kombu_transport.lifecycle.backends import backend_settings, postgresql
from tests.support.cluster import python_environment

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, json, logging, sqlite3, sys, threading
import celery, django
from celery.app.backends import by_url
from celery.backends.base import KeyValueStoreBackend
from celery.exceptions import Retry
from django.conf import settings
from django.core.management import call_command
from django.db import transaction
from broker.testing.celery_worker import running_worker

broker, backend, database, scenario, backend_class = sys.argv[1:]
if backend == "django-db":
    databases = {"default": json.loads(database)}
    settings.configure(INSTALLED_APPS=["django_celery_results"], DATABASES=databases)
    django.setup()
    call_command("migrate", verbosity=0)
app = celery.Celery("shop", broker=broker, backend=backend)
base, url = by_url(backend, app.loader)

class Subclass(base):
    pass

class Notifying(base):
    def mark_as_retry(self, *args, **options):
        print("notified")
        return super().mark_as_retry(*args, **options)

class NotifyingEarly(base):
    def mark_as_retry_early(self, *args):
        print("notified")
        return super().mark_as_retry_early(*args)

class FailingOnce(base):
    errors = [ConnectionError("down")]

    def store_result(self, *args, **options):
        if self.errors:
            raise self.errors.pop()
        return super().store_result(*args, **options)

class InSession(KeyValueStoreBackend):
    # Shares a session with the task, as a backend on the application's ORM does.
    committed, pending = {}, None

    def get(self, key):
        return self.committed.get(key)

    def set(self, key, value):
        (self.committed if InSession.pending is None else InSession.pending)[key] = value

if backend_class:
    app._get_backend = lambda: globals()[backend_class](app=app, url=url)
app.conf.worker_hijack_root_logger = False
logging.basicConfig(level="WARNING")
first_ended, retry_ended = threading.Event(), threading.Event()

@celery.signals.task_postrun.connect
def note_end(task, **_):
    (retry_ended if task.request.retries else first_ended).set()

@app.task(bind=True)
def overtaken(self):
    if self.request.retries:
        raise KeyError("last")
    try:
        raise self.retry(countdown=0)
    except Retry:
        assert retry_ended.wait(20)
        raise

@app.task(bind=True)
def after_error(self):
    try:
        {}["first"]
    except KeyError:
        raise self.retry(countdown=600)

@app.task(bind=True)
def with_saved_error(self):
    try:
        {}["first"]
    except KeyError as error:
        saved = error
    raise self.retry(exc=saved, countdown=600)

@app.task(bind=True)
def with_two_errors(self):
    try:
        {}["first"]
    except KeyError as error:
        saved = error
    try:
        [][0]
    except IndexError:
        raise self.retry(exc=saved, countdown=600)

@app.task(bind=True)
def with_later_state(self):
    try:
        raise self.retry(countdown=600)
    finally:
        self.update_state(state="CLEANUP")

@app.task(bind=True)
def until_retried(self):
    if not self.request.retries:
        raise self.retry(countdown=0)
    assert first_ended.wait(20)  # Celery's own write of `RETRY` is not ordered with this run
    print("retried")

@app.task(bind=True)
def with_new_error(self):
    raise self.retry(exc=KeyError("first"))

@app.task(bind=True)
def without_autocommit(self):
    transaction.set_autocommit(False)
    try:
        raise self.retry(exc=KeyError("first"), countdown=600)
    finally:
        transaction.rollback()
        transaction.set_autocommit(True)

@app.task(bind=True)
def in_transaction(self):
    with transaction.atomic():
        raise self.retry(exc=KeyError("first"), countdown=600)

@app.task(bind=True)
def in_event_loop(self):
    async def run():
        raise self.retry(exc=KeyError("first"), countdown=600)
    asyncio.run(run())

@app.task(bind=True)
def with_file_locked(self):
    connection = sqlite3.connect(backend.removeprefix("db+sqlite:///"))
    with connection:
        connection.execute("BEGIN IMMEDIATE")
        raise self.retry(exc=KeyError("first"), countdown=600)

@app.task(bind=True)
def in_session(self):
    InSession.pending = {}
    try:
        raise self.retry(exc=KeyError("first"), countdown=600)
    finally:
        InSession.pending = None

@app.task(bind=True)
def without_throwing(self):
    self.retry(exc=KeyError("first"), countdown=600, throw=False)
    return self.backend.get_state(self.request.id)

@app.task(bind=True)
def with_child(self):
    with_new_error.apply_async(task_id="child", countdown=600)
    try:
        raise self.retry(countdown=600)
    finally:
        children = self.backend.get_children(self.request.id)
        print([celery.result.result_from_tuple(child).id for child in children])

app.backend.get_task_meta("creates the tables")
with running_worker(app, pool="threads", concurrency=2):
    id = globals()[scenario].delay().id
    assert first_ended.wait(60)
    assert scenario != "until_retried" or retry_ended.wait(60)
meta = app.backend.get_task_meta(id)
print(meta["status"], repr(meta["result"]))
print(meta["traceback"], end="", file=sys.stderr)
"""


@pytest.fixture(scope="module")
def database(tmp_path_factory):
    with postgresql(tmp_path_factory.mktemp("postgresql")) as database:
        yield database


@pytest.fixture
def run(single, database, tmp_path):
    """A function that runs one of the program's tasks, and returns the finished process."""
    broker = f"raftmq://{single.nodes[0].address}/test-{uuid.uuid4().hex[:8]}"
    urls = {
        "raftmq": broker,
        "rpc": "rpc://",
        "django": "django-db",
        "sqlalchemy": "db+postgresql+psycopg://{USER}@{HOST}:{PORT}/{NAME}".format(**database),
        "sqlite": f"db+sqlite:///{tmp_path}/shop.db",
    }

    def run(backend, task, backend_class=""):
        with ExitStack() as stack:
            if backend == "redis":
                settings = stack.enter_context(backend_settings("redis", broker, tmp_path))
                urls[backend] = settings["result_backend"]
            arguments = [broker, urls[backend], json.dumps(database), task, backend_class]
            return subprocess.run(
                [sys.executable, "-c", PROGRAM, *arguments],
                env=python_environment(),
                capture_output=True,
                text=True,
                timeout=100,
            )

    return run


@pytest.mark.parametrize("backend", ["redis", "rpc", "sqlalchemy", "django"])
def test_outcome_of_retry_survives_slower_first_run(run, backend):
    done = run(backend, "overtaken")
    assert done.stdout == "FAILURE KeyError('last')\n", done.stderr


@pytest.mark.parametrize("backend", ["redis", "django"])
def test_outcome_of_retry_survives_with_subclass_of_backend(run, backend):
    done = run(backend, "overtaken", "Subclass")
    assert done.stdout == "FAILURE KeyError('last')\n", done.stderr


def test_retry_is_sent_if_state_cannot_be_stored(run):
    done = run("redis", "until_retried", "FailingOnce")
    assert done.stdout == "retried\nSUCCESS None\n", done.stderr
    assert "cannot store the RETRY state" in done.stderr


def test_outcome_of_retry_survives_if_first_write_fails(run):
    done = run("raftmq", "overtaken", "FailingOnce")
    assert done.stdout == "FAILURE KeyError('last')\n", done.stderr


def test_state_is_stored_afterward_if_first_write_fails(run):
    done = run("redis", "with_new_error", "FailingOnce")
    assert done.stdout == "RETRY KeyError('first')\n", done.stderr


def test_state_that_task_stores_after_retry_is_kept(run):
    done = run("redis", "with_later_state")
    assert done.stdout == "CLEANUP None\n", done.stderr


@pytest.mark.parametrize(
    ("backend", "subclass"), [("redis", "Notifying"), ("raftmq", "NotifyingEarly")]
)
def test_override_that_stores_state_runs_once(run, backend, subclass):
    done = run(backend, "with_new_error", subclass)
    assert done.stdout == "notified\nRETRY KeyError('first')\n", done.stderr


@pytest.mark.parametrize("backend", ["raftmq", "redis"])
def test_task_that_continues_after_retry_sees_state_and_succeeds(run, backend):
    done = run(backend, "without_throwing")
    assert done.stdout == "SUCCESS 'RETRY'\n", done.stderr


def test_children_include_earlier_subtask_but_not_retry(run):
    done = run("redis", "with_child")
    assert done.stdout == "['child']\nRETRY None\n", done.stderr


def outline(traceback):
    """The names of the functions in a traceback, and its errors."""
    return re.findall(r"(?m)(?<=, in )\S+$|^\S*(?:Error|Retry): .*", traceback)


@pytest.mark.parametrize("backend", ["raftmq", "redis"])
def test_traceback_shows_error_that_task_was_handling(run, backend):
    done = run(backend, "after_error")
    assert done.stdout == "RETRY None\n", done.stderr
    retry = "celery.exceptions.Retry: Retry in 600s"
    assert outline(done.stderr) == ["after_error", "KeyError: 'first'", "after_error", retry]


def test_traceback_shows_error_that_task_had_saved(run):
    done = run("redis", task := "with_saved_error")
    assert done.stdout == "RETRY KeyError('first')\n", done.stderr
    retry = "celery.exceptions.Retry: Retry in 600s: KeyError('first')"
    assert outline(done.stderr) == [task, "KeyError: 'first'", task, retry]


def test_traceback_prefers_handled_error_to_saved_one(run):
    done = run("redis", "with_two_errors")
    assert outline(done.stderr)[1] == "IndexError: list index out of range"


def test_traceback_shows_call_if_error_was_never_raised(run):
    done = run("redis", "with_new_error")
    assert done.stdout == "RETRY KeyError('first')\n", done.stderr
    retry = "celery.exceptions.Retry: Retry in 180s: KeyError('first')"
    assert outline(done.stderr) == ["with_new_error", retry]


@pytest.mark.parametrize(
    ("backend", "task", "backend_class"),
    [
        ("django", "in_transaction", ""),
        ("django", "in_transaction", "Subclass"),
        ("django", "without_autocommit", ""),
        ("django", "in_event_loop", ""),
        ("sqlite", "with_file_locked", ""),
        ("sqlite", "with_file_locked", "Subclass"),
        ("rpc", "in_session", "InSession"),
    ],
)
def test_state_is_stored_afterward_if_task_cannot_store_it(run, backend, task, backend_class):
    done = run(backend, task, backend_class)
    assert done.stdout == "RETRY KeyError('first')\n", done.stderr
    assert "cannot store" not in done.stderr
