"""Tests that rollups make task statistics cheaper to read without changing them."""

import math
import random
import time
import zlib
from collections import Counter

import msgspec
import pytest

from broker.client.tasks import stats
from broker.services.history import maintenance, rollups, service, slice_reader
from broker.services.history.machine import TaskMachine
from broker.tasks.task_list import run_totals
from broker.wire.task_counts import TaskCounts, pack_page, unpack_page
from broker.wire.task_ends import FAILED, STATE_NAMES, EndState, TaskEnd
from broker.wire.tasks import COARSE_MS, DAY_MS, FINE_MS
from kombu_transport.worker.monitoring.hang_limits import read_usual
from tests.broker.lock_cluster import service_of
from tests.broker.services.history.erasing import erase
from tests.broker.services.history.task_cluster import HOUR_MS, TaskCluster, end

WEEK, DAY, HOUR = rollups.TIERS
ANN = "ann@example.com"
NAMES = ("shop.pay", "shop.pack", "mail.send")


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(maintenance, "PAGE_BYTES", 3000)
    monkeypatch.setattr(slice_reader, "PAGE_BYTES", 3000)


def new_cluster(**settings) -> TaskCluster:
    """Return a cluster without the consistency audit, which `count` would upset."""
    return TaskCluster(audit_ms=DAY_MS, **settings)


def count(cluster: TaskCluster, runs: list[tuple[int, TaskEnd]], vhost: str = "/") -> None:
    """Count past runs on every replica, which is much faster than running them."""
    for engine in cluster.engines.values():
        for at_ms, run in runs:
            engine.shards[1].machine[TaskMachine].numbers.count(vhost, run, at_ms)


def fill(cluster: TaskCluster, hours: int) -> list[tuple[int, TaskEnd]]:
    """Count and return runs in all states, with a gap of five hours and a busy last hour."""
    chance, now_ms = random.Random(hours), cluster.unix_ms
    times = [now_ms - chance.randrange(hours * HOUR_MS) for _ in range(40 * hours)]
    times += [now_ms - chance.randrange(HOUR_MS) for _ in range(400)]
    runs = []
    for at_ms in sorted({at for at in times if not 9 * HOUR_MS < now_ms - at < 14 * HOUR_MS}):
        run = end(chance.choice(NAMES), chance.choice([*EndState, *9 * [EndState.SUCCESS]]))
        run.task_id, run.ran_us, run.waited_ms = str(at_ms), chance.randrange(10**6), at_ms % 90
        runs.append((at_ms, run))
        count(cluster, runs[-1:])
        if at_ms % 7 == 0:
            count(cluster, runs[-1:], "other")
    return runs


def rollups_of(cluster: TaskCluster) -> rollups.Rollups:
    engine = cluster.engines[cluster.leader_of(1)]
    return service_of(engine, service.TaskService)._led[1].rollups


def build(cluster: TaskCluster, free_bytes: int = 1 << 30) -> int:
    """Build all rollups, and return the number of steps that this took."""
    built, steps = rollups_of(cluster), 1
    while built.step(cluster.unix_ms, free_bytes - built.size):
        steps += 1
    return steps


def assert_exact(tasks, runs: list[tuple[int, TaskEnd]], since_ms: int, **how) -> None:
    found = tasks.numbers(since_ms, **how)
    until_ms, step_ms = how.get("until_ms", 0), found.step_ms
    slice_ms = FINE_MS if step_ms % COARSE_MS else COARSE_MS
    runs = [each for each in runs if found.since_ms <= each[0] < (until_ms or math.inf)]
    assert found.total.states == Counter(STATE_NAMES[run.state] for _, run in runs)
    for task in found.tasks:
        own = [(at, run) for at, run in runs if run.task == task.task]
        ran = Counter(at - at % step_ms for at, _ in own)
        failed = Counter(at - at % step_ms for at, run in own if run.state in FAILED)
        assert task.steps == [(at, ran[at], failed[at]) for at in sorted(ran)]
        assert task.ran_total_s == sum(run.ran_us for _, run in own) / 1e6
        last = max((at for at, run in own if run.state in FAILED), default=None)
        assert (task.last_failure and task.last_failure.at_ms) == last
    pages, _ = tasks.read_slices(slice_ms, found.since_ms)
    period = {"since_ms": found.since_ms, "until_ms": until_ms, "now_ms": found.now_ms}
    assert found == stats.aggregate_stats(pages, **period, step_ms=step_ms, task="")


@pytest.mark.slow
def test_statistics_are_exact_with_any_rollups_missing(monkeypatch) -> None:
    monkeypatch.setattr(slice_reader, "PAGES_MAX", 3)
    cluster, chance = new_cluster(hours_ago=0), random.Random(1)
    cluster.advance_clock(int(time.time() * 1000) - cluster.unix_ms)
    tasks, runs, now_ms = cluster.worker().tasks, fill(cluster, 30), cluster.unix_ms
    coarse = cluster.machine().numbers.coarse
    for pages in (0, 3, 6):  # the slices move from memory into the log
        cluster.run_until(lambda pages=pages: len(coarse.pages) >= pages)
        for share in (0, 0.5):
            rollups_of(cluster).clear()
            build(cluster)
            for built in rollups_of(cluster).pages.values():
                for start_ms in chance.sample(list(built), int(share * len(built))):
                    del built[start_ms]
            until_ms = now_ms - now_ms % COARSE_MS - chance.randrange(60) * COARSE_MS
            for step_ms in (2 * HOUR_MS, 900_000, HOUR_MS, 600_000):
                assert_exact(tasks, runs, now_ms - 28 * HOUR_MS, step_ms=step_ms)
                assert_exact(tasks, runs, now_ms - DAY_MS, step_ms=step_ms, until_ms=until_ms)
            assert_exact(tasks, runs, now_ms - HOUR_MS // 2, step_ms=60_000)


@pytest.mark.slow
def test_week_is_read_as_rollups_that_the_leader_builds_unasked(monkeypatch) -> None:
    cluster = new_cluster(hours_ago=0)
    tasks, now_ms = cluster.worker().tasks, cluster.unix_ms // HOUR_MS * HOUR_MS
    times = range(now_ms - 7 * DAY_MS + HOUR_MS, now_ms, COARSE_MS)
    count(cluster, [(at_ms, end(ran_us=1000)) for at_ms in times])
    cluster.run_until(lambda: len(rollups_of(cluster).pages[DAY]) >= 94)
    decoded = []

    def unpack(page: bytes):
        decoded.extend(slices := unpack_page(page))
        return slices

    monkeypatch.setattr(stats, "unpack_page", unpack)
    found = tasks.numbers(now_ms - 6 * DAY_MS, step_ms=2 * HOUR_MS)
    assert found.total.runs == sum(at_ms >= found.since_ms for at_ms in times)
    assert len(decoded) < 72 + 24
    assert read_usual(tasks, "shop.pay").p95_s == pytest.approx(0.001, rel=0.125)

    monkeypatch.setattr(run_totals, "CACHED_MAX", 100)
    cache, period = run_totals.SliceCache(COARSE_MS), (times[100], times[-100])
    for _ in range(2):
        totals = cache.totals(tasks, period, "shop.pay".__eq__, math.inf)
        assert totals == (0, len(times) - 200, True)


def test_rollup_of_many_names_takes_many_steps() -> None:
    cluster = new_cluster()
    times = range(cluster.unix_ms - 5 * HOUR_MS, cluster.unix_ms, HOUR_MS)
    count(cluster, [(at_ms, end(f"task{n}")) for at_ms in times for n in range(1000)])
    assert build(cluster) > 4


def test_rollups_at_size_limit_cover_the_newest_intervals() -> None:
    cluster = new_cluster()
    tasks, runs = cluster.worker().tasks, fill(cluster, 30)
    build(cluster, 2000)
    built = rollups_of(cluster)
    for _ in range(2):
        before = set(built.pages[WEEK])
        assert 2000 <= built.size < 3000
        runs += [(runs[-1][0] + 2 * HOUR_MS, end(ran_us=1))]
        count(cluster, runs[-1:])
        build(cluster, 2000)
        assert max(built.pages[WEEK]) > max(before) and min(built.pages[WEEK]) >= min(before)
    assert_exact(tasks, runs, cluster.unix_ms - DAY_MS, step_ms=2 * HOUR_MS)


def test_erased_error_is_removed_from_rollups() -> None:
    cluster = TaskCluster(hours_ago=6)
    began_ms, worker = cluster.unix_ms, cluster.worker()
    worker.run([end(state=EndState.FAILURE, id="1", error="E", message=f"cannot reach {ANN}")])
    for _ in range(40):
        cluster.advance_clock(COARSE_MS)
        worker.run([end(f"task{n}") for n in range(4)])
    cluster.run_until(lambda: cluster.machine().numbers.coarse.pages)

    def has_ann() -> bool:
        build(cluster)
        built = [each for tier in rollups_of(cluster).pages.values() for each in tier.values()]
        return any(ANN.encode() in zlib.decompress(each["/"]) for each in built if each)

    assert has_ann()
    erase(cluster, worker, text=ANN)
    assert not has_ann()
    found = worker.tasks.numbers(began_ms, step_ms=2 * HOUR_MS, task="pay")
    assert [(each.failed, each.last_failure.message) for each in found.tasks] == [(1, "")]


def test_aggregation_lets_other_threads_run(monkeypatch) -> None:
    pauses: list[float] = []
    monkeypatch.setattr(time, "sleep", pauses.append)
    counts = {f"task{n}": TaskCounts([1, *7 * [0]]) for n in range(1000)}
    page = pack_page((at_ms, msgspec.msgpack.encode(counts)) for at_ms in range(30))
    stats.aggregate_stats([page], since_ms=0, until_ms=0, now_ms=30, step_ms=10, task="")
    assert len(pauses) > 200
