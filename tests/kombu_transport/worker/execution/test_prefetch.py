"""Tests of read-ahead, the reserve, queue order and `worker_disable_prefetch` with real workers."""

from contextlib import contextmanager
from itertools import pairwise

import pytest
from celery import chain
from kombu.pools import reset

from broker.client import Client
from kombu_transport.app.settings import SAFE_SETTINGS
from kombu_transport.worker.execution.reserve import SHORT_RUNS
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
    settings = {"broker_transport_options": {"queue_order_strategy": "priority"}}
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


# --- Celery's default prefetch ------------------------------------------------------------

STOCK, LATE = {}, {"task_acks_late": True}
MODES = [
    pytest.param(pool, settings, id=f"{pool}-{name}", marks=[pytest.mark.long] * is_long)
    for pool, name, settings, is_long in [
        ("prefork", "stock", STOCK, False),
        ("prefork", "late", LATE, True),
        ("threads", "stock", STOCK, True),
        ("threads", "late", LATE, False),
        ("gevent", "stock", STOCK, True),
        ("gevent", "late", LATE, True),
        ("solo", "stock", STOCK, True),
        ("solo", "late", LATE, True),
    ]
]


@pytest.fixture
def path(client, tmp_path):
    """The file of the test's runs. Its queue has the name of the file."""
    return tmp_path / tmp_path.name


def send(path, names, seconds=0.0, key=None, **options):
    headers = {} if key is None else {"x-key": key}
    for name in names:
        tasks.work.apply_async(
            (str(path), name, seconds),
            queue=path.name,
            headers=headers,
            ignore_result=True,
            **options,
        )


def run_names(path, count):
    return [line[0] for line in wait_for_runs(path, count)]


def wait_for_in_flight(single, path, count):
    eventually(lambda: single.queue(path.name).checked_out == count, SOON_S, f"{count} in flight")


@pytest.mark.parametrize(("pool", "settings"), MODES)
def test_tenant_and_urgent_task_do_not_wait_behind_reserved_tasks(single, path, pool, settings):
    send(path, range(8), 1.0, key="large")
    with running(single, path.parent, path.name, settings, pool=pool):
        wait_for_runs(path, 2)
        send(path, ["small"], key="small")
        send(path, ["urgent"], key="large", priority=9)
        sent = len(lines_of(path))
        order = run_names(path, sent + 3)
    assert max(order.index("urgent"), order.index("small")) <= sent + 2
    assert [name for name in order if name.isdigit()][:2] == ["0", "1"]


@pytest.mark.parametrize(("pool", "settings"), MODES[:6])
def test_busy_worker_leaves_a_running_limit_to_others(single, client, path, pool, settings):
    client.set_policy(path.name, f"^{path.name}$", {"running": 2})
    send(path, range(3), 60)
    with running(single, path.parent, path.name, settings, pool=pool):
        wait_for_runs(path, 1)
        wait_for_in_flight(single, path, 1)
        with running(single, path.parent, path.name, settings, name="idle"):
            assert run_names(path, 2) == ["0", "1"]
            assert single.queue(path.name).ready == 1


@pytest.mark.long
@pytest.mark.parametrize("settings", [STOCK, LATE])
def test_paused_task_is_returned_by_a_busy_worker(single, client, path, settings):
    send(path, range(4), 60)
    with running(single, path.parent, path.name, settings):
        wait_for_in_flight(single, path, 4)
        client.pause_queue(path.name)
        wait_for_in_flight(single, path, 1)
        assert single.queue(path.name).ready == 3


@pytest.mark.long
@pytest.mark.parametrize(("pool", "settings"), MODES[:6])
def test_worker_reserves_again_once_runs_are_short(single, path, pool, settings):
    def prefetch():
        (stats,) = tasks.app.control.inspect([f"{path.name}@test"], limit=1).stats().values()
        return stats["prefetch_count"]

    send(path, ["long"], 2, key="a")
    send(path, range(4), key="a")
    with running(single, path.parent, path.name, settings, pool=pool):
        wait_for_runs(path, 5)
        assert prefetch() == 1
        send(path, range(4, 4 * SHORT_RUNS), key="a")
        assert run_names(path, 4 * SHORT_RUNS + 1) == ["long", *map(str, range(4 * SHORT_RUNS))]
        eventually(lambda: prefetch() == 4, SOON_S, "the default prefetch")


@pytest.mark.parametrize(("pool", "settings"), MODES)
def test_hold_stops_the_reserved_tasks_of_its_key(single, path, pool, settings):
    for name in range(8):
        tasks.throttled.apply_async((str(path), name), queue=path.name, headers={"x-key": "a"})
    send(path, ["other"], key="b")
    with running(single, path.parent, path.name, settings, pool=pool):
        wait_for_runs(path, 2)
        wait_for_in_flight(single, path, 0)
        assert sorted(run_names(path, 2)) == ["0", "other"]
