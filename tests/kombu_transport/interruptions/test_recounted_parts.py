"""Tests of chords whose part crashes after it has stored its success, in other result backends."""

import importlib.util
import shutil
import subprocess
from collections import Counter

import pytest
from celery import chord

from benchmarks.redis_server import listens
from tests.kombu_transport.interruptions.crashes import FAST, SHORT, crash, wait_until_idle
from tests.kombu_transport.interruptions.site import WAIT_S, call
from tests.support.cluster import eventually, free_port
from tests.support.long_variants import long_case

pytestmark = pytest.mark.slow

DYING = ("--include", "tests.kombu_transport.interruptions.dying_part")
DEDUPLICATING = {"worker_deduplicate_successful_tasks": True}


@pytest.fixture
def memcached(site):
    if not (shutil.which("memcached") and importlib.util.find_spec("pymemcache")):
        pytest.skip("needs memcached and the pymemcache package")
    port = free_port()
    server = subprocess.Popen(["memcached", "-l", "127.0.0.1", "-p", str(port), "-u", "nobody"])
    site.callback(server.wait, 10)
    site.callback(server.kill)
    eventually(lambda: listens(port), 10, "memcached")
    site.results = f"cache+memcached://127.0.0.1:{port}/"


def survive_crash(site, workflow, **settings):
    """Send a workflow whose task in the queue `first` kills its worker, and have that settled."""
    how = {"settings": FAST | settings, "arguments": DYING, "queue": "first"}
    first = site.worker(options=SHORT, **how)
    result = workflow.delay()
    eventually(lambda: first.process.poll() is not None, WAIT_S, "the crash")
    site.worker("w2", pool="solo", **how)
    wait_until_idle_in_first(site)
    return result


def wait_until_idle_in_first(site):
    def is_idle():
        queue = site.cluster.queue("first")
        return not (queue.ready or queue.checked_out or queue.unfinalized)

    eventually(is_idle, WAIT_S, "the first task to be settled")


def part(app, task):
    return call(app, task, "x", "return", "return").set(queue="first")


@pytest.mark.parametrize(
    ("task", "moment", "is_last"),
    [
        ("early charge", "count", False),
        ("early charge", "count", True),
        long_case("early charge", "store", False),
        long_case("early charge", "store", True),
        long_case("early charge", "size", True),
        long_case("charge", "count", False),
        long_case("charge", "count", True),
    ],
)
def test_memcached_chord_succeeds_once_after_a_crash(site, memcached, task, moment, is_last):
    app = site.start().producer()
    crash(site, "after", moment, "worker")
    others = [] if is_last else [call(app, "early", "other")]
    body = app.signature("size").on_error(call(app, "undo", "y"))
    result = survive_crash(site, chord([part(app, task), *others], body, app=app))
    site.worker("w3", pool="solo")
    size = f"size-{1 + len(others)}"
    assert result.get(timeout=WAIT_S) == size
    wait_until_idle(site)
    assert site.runs() == Counter(["x", size, *(each.args[0] for each in others)])


def test_memcached_chord_without_errbacks_ends_after_a_crash_before_the_count(site, memcached):
    app = site.start().producer()
    crash(site, "after", "store", "worker")
    body = app.signature("size").set(queue="first")
    result = survive_crash(site, chord([part(app, "early charge")], body, app=app))
    assert result.get(timeout=WAIT_S) == "size-1"


@pytest.mark.parametrize("results", ["redis"], indirect=True)
def test_deduplicated_part_is_counted(site, results):
    app = site.start().producer()
    crash(site, "after", "store", "worker")
    workflow = chord([part(app, "charge")], app.signature("size").set(queue="first"), app=app)
    assert survive_crash(site, workflow, **DEDUPLICATING).get(timeout=WAIT_S) == "size-1"
    assert site.runs() == Counter(["x", "size-1"])


@pytest.mark.parametrize("results", ["redis"], indirect=True)
def test_deduplicated_task_does_not_repeat_its_successor(site, results):
    app = site.start().producer()
    crash(site, "after", "store", "worker")
    survive_crash(site, part(app, "untrailed charge") | app.signature("after"), **DEDUPLICATING)
    assert site.cluster.queue("celery").ready == 1
    assert site.runs() == Counter(["x"])
