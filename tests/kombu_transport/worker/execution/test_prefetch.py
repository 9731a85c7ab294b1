"""Tests of read-ahead, queue order and `worker_disable_prefetch` with real workers."""

from __future__ import annotations

from contextlib import contextmanager
from itertools import pairwise

import pytest
from celery import chain
from kombu.pools import reset

from broker.client import Client
from kombu_transport.app.settings import SAFE_SETTINGS
from tests.kombu_transport.worker import prefetch_app as tasks
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import eventually
from tests.support.entry_points import entry_points_installed, python_path
from tests.support.long_variants import long_cases

pytestmark = pytest.mark.slow

COUNT = 50
SOON_S = 20
BUFFERED_MAX = 10  #: tasks of 5 ms that can start within 50 ms


@pytest.fixture(scope="module")
def client(single, tmp_path_factory):
    tasks.app.conf.update(broker_url=single.url, result_backend=single.url)
    with entry_points_installed(tmp_path_factory.mktemp("here")), Client(single.url) as client:
        yield client
        reset()
        tasks.app.backend.client.close()


@contextmanager
def running(cluster, folder, queue, settings=SAFE_SETTINGS, **options):
    with Worker(
        cluster.url,
        folder,
        queue=queue,
        application=tasks.__name__,
        configuration=dict(settings),
        arguments=("--without-gossip", "--without-heartbeat"),
        environment=python_path(folder / "installed"),
        **{"name": queue.replace(",", "-"), **options},
    ) as worker:
        worker.wait_ready()
        yield worker
        worker.kill()


@pytest.fixture(scope="module")
def worker(single, client, tmp_path_factory):
    """A worker with one process, and a queue for each test."""
    queues = "plain,keys,chains,unique,urgent,large,key-limit,running,rate,delivery-limit"
    with running(single, tmp_path_factory.mktemp("worker"), f"{queues},hold,pause,revoke"):
        yield


def fill(client, path, task=tasks.work, kwargs=None, **options):
    """Give the queue that is named like `path` a backlog, and return the results."""
    client.pause_queue(queue := path.name)
    results = [
        task.apply_async((str(path), n), kwargs, queue=queue, task_id=f"{queue}-{n}", **options)
        for n in range(COUNT)
    ]
    client.resume_queue(queue)
    return results


def wait_for_runs(path, count=COUNT):
    eventually(lambda: len(lines_of(path)) >= count, SOON_S, f"{count} runs")
    return lines_of(path)


def was_read_ahead(path):
    return any(line[1] == "True" for line in wait_for_runs(path))


def acting_task(path):
    return int(wait_for_runs(path.with_suffix(".acted"), 1)[0][0])


@pytest.mark.timing
@pytest.mark.usefixtures("worker")
class TestReadAhead:
    @pytest.mark.parametrize(("queue", "headers"), [("plain", {}), ("keys", {"x-key": "a"})])
    def test_backlog_of_short_tasks_is_read_ahead(self, client, tmp_path, queue, headers):
        fill(client, tmp_path / queue, headers=headers)
        assert was_read_ahead(tmp_path / queue)

    def test_chains_are_read_ahead(self, client, tmp_path):
        path = tmp_path / "chains"
        client.pause_queue("chains")
        for _ in range(COUNT // 10):
            chain(tasks.work.si(str(path), n).set(queue="chains") for n in range(10)).delay()
        client.resume_queue("chains")
        assert was_read_ahead(path)

    @pytest.mark.parametrize(
        ("queue", "limit"), [("running", 5), ("rate", "1000/s"), ("delivery-limit", 3)]
    )
    def test_limited_queue_is_not_read_ahead(self, client, tmp_path, queue, limit):
        client.set_policy(queue, f"^{queue}$", {queue: limit})
        fill(client, tmp_path / queue)
        assert not was_read_ahead(tmp_path / queue)

    def test_limited_key_is_not_read_ahead(self, client, tmp_path):
        client.set_key("key-limit", "a", running=5)
        fill(client, tmp_path / "key-limit", headers={"x-key": "a"})
        assert not was_read_ahead(tmp_path / "key-limit")

    def test_unique_tasks_are_not_read_ahead(self, client, tmp_path):
        fill(client, tmp_path / "unique", tasks.unique_work)
        assert not was_read_ahead(tmp_path / "unique")

    def test_prioritized_tasks_are_read_ahead_and_overtaken(self, client, tmp_path):
        path = tmp_path / "urgent"
        fill(client, path, kwargs={"then": "send urgent"}, priority=1)
        names = [line[0] for line in wait_for_runs(path, COUNT + 1)]
        assert names.index("urgent") <= acting_task(path) + 1 + BUFFERED_MAX
        assert [int(name) for name in names if name != "urgent"] == list(range(COUNT))

    def test_tasks_with_large_arguments_are_read_ahead(self, client, tmp_path):
        fill(client, tmp_path / "large", kwargs={"padding": "x" * 200_000})
        assert was_read_ahead(tmp_path / "large")

    @pytest.mark.parametrize(("action", "further_max"), [("hold", 0), ("pause", BUFFERED_MAX)])
    def test_hold_and_pause_stop_backlog(self, single, client, tmp_path, action, further_max):
        path = tmp_path / action
        fill(client, path, kwargs={"then": action}, headers={"x-key": "a"})
        last = acting_task(path) + further_max
        eventually(lambda: not single.queue(action).checked_out, SOON_S, "an idle worker")
        assert max(int(line[0]) for line in lines_of(path)) <= last

    def test_revoked_task_does_not_run(self, client, tmp_path):
        path = tmp_path / "revoke"
        results = fill(client, path, kwargs={"then": "revoke"})
        revoked = acting_task(path) + 2
        ran = {int(line[0]) for line in wait_for_runs(path, COUNT - 1)}
        assert set(range(COUNT)) - ran == {revoked}
        eventually(lambda: results[revoked].state == "REVOKED", SOON_S, "the final state")


@pytest.mark.long
@pytest.mark.timing
def test_tasks_behind_long_one_move_to_other_worker_within_100_ms(single, client, tmp_path):
    path = tmp_path / "mixed"
    with running(single, tmp_path, "mixed"), running(single, tmp_path, "mixed", name="other"):
        fill(client, path, kwargs={"seconds": 0.01, "then": "stall"})
        long = acting_task(path)
        started = {int(line[0]): float(line[2]) for line in wait_for_runs(path)}
    times = sorted(at for at in started.values() if at >= started[long])
    assert max(b - a for a, b in pairwise(times)) < 0.1, "the other worker was idle"


@pytest.mark.long
def test_read_ahead_can_be_turned_off(single, client, tmp_path):
    settings = {**SAFE_SETTINGS, "broker_transport_options": {"read_ahead": False}}
    with running(single, tmp_path, "off", settings):
        fill(client, tmp_path / "off")
        assert not was_read_ahead(tmp_path / "off")


def test_priority_strategy_drains_queues_in_listed_order(single, client, tmp_path):
    path, expected = tmp_path / "lines", [queue for queue in "zam" for _ in range(10)]
    for queue in reversed(expected):
        tasks.work.apply_async((str(path), queue), queue=queue)
    settings = {**SAFE_SETTINGS, "broker_transport_options": {"queue_order_strategy": "priority"}}
    with running(single, tmp_path, "z,a,m", settings):
        assert [line[0] for line in wait_for_runs(path, 30)] == expected


@pytest.mark.parametrize("pool", ["prefork", *long_cases(["threads", "solo", "gevent"])])
def test_busy_worker_takes_no_task_if_prefetch_is_disabled(single, client, tmp_path, pool):
    path = tmp_path / "lines"
    for name, seconds in enumerate((0, 0, 60, 0, 0)):
        tasks.work.apply_async((str(path), name, seconds), queue=pool)
    settings = {"worker_disable_prefetch": True}
    with running(single, tmp_path, pool, settings, pool=pool) as busy:
        wait_for_runs(path, 3)
        with running(single, tmp_path, pool, settings, name=f"idle-{pool}"):
            assert [line[0] for line in wait_for_runs(path, 5)] == list("01234")
        assert "worker_disable_prefetch" not in busy.log()
