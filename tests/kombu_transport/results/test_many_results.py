"""Tests with more results than any batch limit, with threads and with greenlets."""

import subprocess
import sys
import uuid
from importlib.util import find_spec
from pathlib import Path

import pytest

from broker.client.result_watches import KEYS_PER_OPERATION
from kombu_transport.connection import EVENTS_PER_ITERATION
from kombu_transport.publishing.groups import WINDOW
from kombu_transport.results.consumer import EVENTS_PER_READ
from kombu_transport.results.member_states import PREFETCH_STATES_MAX
from kombu_transport.results.unconfirmed import UNCONFIRMED_MAX
from tests.kombu_transport.results.support import app_on_cluster, worker_of
from tests.support import results_app as tasks
from tests.support.cluster import ROOT, Cluster, python_environment
from tests.support.entry_points import entry_points_installed

pytestmark = pytest.mark.slow

PROGRAM = """
import sys, uuid
from celery import Celery
from celery.result import ResultSet
app = Celery(backend="kombu_transport.results:RaftMQBackend+" + sys.argv[1])
read, asked, seen = map(int, sys.argv[2:])

def new(count=read + 1):
    return [uuid.uuid4().hex for _ in range(count)]

def store(ids):
    with app.backend._writer:
        for number, id in enumerate(ids):
            app.backend.store_result(id, number, "SUCCESS")
    return ids

def waiting(ids):
    return ResultSet([app.AsyncResult(id) for id in ids], app=app)

assert waiting(store(new(asked + 1))).get(timeout=10) == list(range(asked + 1))
expected = list(range(read + 1))
assert sorted(m["result"] for _, m in waiting(store(new())).iter_native(timeout=10)) == expected

heard, ids = [], new()
results = waiting(ids)
for result in results:
    result.then(lambda result: heard.append(result.result))
store(ids)
results.join_native(timeout=10)
assert sorted(heard) == expected, len(heard)

first, *later = new()
found = app.backend.get_many([*store([first]), *later], timeout=10)
assert next(found)[0] == first  # it has looked for the others too, and waits for them now
store(later)
assert sorted(id for id, _ in found) == sorted(later)

ids = new(seen + 2)
store(ids[-1:])
assert [each.ready() for each in waiting(ids)] == [False] * (len(ids) - 1) + [True]
print("fine")
"""


@pytest.mark.parametrize(
    ("pool", "begin"),
    [
        ("threading", ""),
        ("gevent", "from gevent import monkey; monkey.patch_all()"),
        ("eventlet", "import eventlet; eventlet.monkey_patch()"),
    ],
)
def test_all_results_arrive_when_their_number_exceeds_batch_limits(
    single: Cluster, pool: str, begin: str
) -> None:
    if find_spec(pool) is None:
        pytest.skip(f"{pool} is not installed")
    limits = map(str, (EVENTS_PER_READ, KEYS_PER_OPERATION, PREFETCH_STATES_MAX))
    done = subprocess.run(
        [sys.executable, "-c", begin + PROGRAM, single.url, *limits],
        cwd=ROOT,
        env=python_environment(),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.stdout == "fine\n", done.stderr


def test_worker_handles_backlog_larger_than_batch_limits(single: Cluster, tmp_path: Path) -> None:
    """The worker starts last, so that all messages are already queued."""
    count = 1 + max(WINDOW, UNCONFIRMED_MAX, EVENTS_PER_ITERATION, EVENTS_PER_READ)
    with entry_points_installed(tmp_path / "installed"), app_on_cluster(single.url) as app:
        queue = app.conf.task_default_queue = f"many-{uuid.uuid4().hex}"
        whole = tasks.chord([tasks.add.s(n, 0) for n in range(count)], tasks.total.s())()
        again = tasks.group(tasks.add.s(n, 0) for n in range(count))()
        eager = {"worker_prefetch_multiplier": 0, "task_acks_late": False}
        with worker_of(single.url, tmp_path, queue, configuration=eager) as worker:
            worker.wait_ready()
            assert whole.get(timeout=40) == sum(range(count))
            assert again.get(timeout=40) == list(range(count))
