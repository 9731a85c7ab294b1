"""With stock settings, a task starts only after the broker has committed its start mark."""

import time
from collections import Counter

import pytest
from celery import group
from celery.exceptions import WorkerLostError

from tests.kombu_transport.interruptions.site import WAIT_S, call
from tests.support.celery_worker import lines_of
from tests.support.cluster import eventually
from tests.support.long_variants import long_cases

pytestmark = pytest.mark.slow

POOLS = ["prefork", "threads", *long_cases(["solo", "gevent", "eventlet"])]


def wait_in_flight(site, count):
    eventually(lambda: site.cluster.queue("celery").checked_out >= count, WAIT_S, "deliveries")


@pytest.mark.parametrize("pool", POOLS)
def test_cut_off_worker_starts_no_prefetched_task(site, pool):
    app = site.start().producer()
    first = call(app, "early", "first", "go").apply_async(ignore_result=True)
    others = [call(app, "early", name).apply_async(ignore_result=True) for name in "abc"]
    worker = site.worker(
        proxied=True, pool=pool, arguments=("--without-heartbeat", "--without-gossip")
    )
    site.wait_for("first")
    wait_in_flight(site, 1 + len(others))
    (session,) = eventually(lambda: site.sessions(worker), WAIT_S, "the worker's session")
    site.stall()
    site.release("go")
    eventually(lambda: f"[{first.id}] succeeded" in worker.log(), WAIT_S, "the first task to end")

    site.end_session(session["id"])
    site.worker("w2")
    site.wait_for(*"abc")
    site.restore()
    site.wait_drained()
    assert site.runs() == Counter(["first", *"abc"])


@pytest.mark.parametrize("pool", POOLS)
def test_long_task_after_short_ones_loses_and_reorders_nothing(site, pool):
    app = site.start().producer()
    names = [str(number) for number in range(120)]
    gates = {"40": "go", "80": "never"}
    sent = group(call(app, "early", name, gates.get(name, "")) for name in names).delay()
    worker = site.worker(pool=pool)
    site.wait_for("40")
    site.wait_marked(1)
    site.release("go")
    site.wait_for("80")
    site.wait_marked(1)
    worker.kill()
    assert [name for (name,) in lines_of(site.folder / "runs")] == names[:81]

    site.worker("w2")
    results = sent.get(timeout=WAIT_S, propagate=False)
    assert isinstance(results.pop(80), WorkerLostError)
    assert results == names[:80] + names[81:]
    assert site.runs() == Counter(names)


@pytest.mark.parametrize("pool", ["recycled", *POOLS])
def test_warm_shutdown_returns_marked_tasks(site, pool):
    how = {"arguments": ("--max-tasks-per-child", "1")} if pool == "recycled" else {"pool": pool}
    app = site.start().producer()
    names = [str(number) for number in range(300)]
    sent = group(call(app, "early", name, 0.005) for name in names).delay()
    worker = site.worker(concurrency=2, **how)
    site.wait_for("20")
    assert worker.stop() == 0
    site.worker("w2", pool="threads", concurrency=8)
    assert sent.get(timeout=WAIT_S) == names
    assert site.runs() == Counter(names)


def test_tasks_of_both_acknowledgment_modes_start_in_order(site):
    app = site.start().producer()
    names = [str(number) for number in range(60)]
    kinds = ["early", "late", "early", "early", "late", "late"] * 10
    group(call(app, kind, name) for kind, name in zip(kinds, names, strict=True)).delay()
    site.worker()
    site.wait_for(*names)
    assert [name for (name,) in lines_of(site.folder / "runs")] == names


def test_prefetched_task_starts_when_the_pool_grows(site):
    app = site.start().producer()
    for name in "ab":
        call(app, "early", name, "never").delay()
    site.worker()
    site.wait_for("a")
    wait_in_flight(site, 2)
    app.control.pool_grow(1, reply=True, limit=1, timeout=WAIT_S)
    site.wait_for("b")


def test_time_limit_does_not_include_the_wait_for_the_mark(site):
    app = site.start().producer()
    call(app, "early", "first", "go").apply_async(ignore_result=True)
    limited = call(app, "early", "limited").apply_async(time_limit=0.5)
    site.worker(proxied=True, pool="gevent", arguments=("--without-heartbeat",))
    site.wait_for("first")
    wait_in_flight(site, 2)
    site.stall()
    site.release("go")
    time.sleep(1)  # the stall must outlast the limit
    assert "limited" not in site.runs()
    site.restore()
    assert limited.get(timeout=WAIT_S) == "limited"


def test_autoscaled_worker_without_a_reserve_scales_up_after_a_reconnection(site):
    app = site.start().producer()
    worker = site.worker(arguments=("--autoscale", "3,1"))
    (session,) = eventually(lambda: site.sessions(worker), WAIT_S, "the worker's session")
    site.end_session(session["id"])
    eventually(lambda: site.sessions(worker) not in ([], [session]), WAIT_S, "a new session")

    for name in "abcdef":
        call(app, "early", name, "go" if name < "d" else "never").apply_async(priority=1)
    site.wait_for(*"abc")
    eventually(lambda: site.cluster.queue("celery").ready == 3, WAIT_S, "the reserve to return")
    site.release("go")
    site.wait_for(*"def")
