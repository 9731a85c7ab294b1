"""Tests that failures outlive successes in the history, together with their later final runs."""

import random
import uuid
from collections import Counter

import pytest

from broker import protocol as p
from broker.core.shard.contract import Refusal
from broker.errors import Code
from broker.services.history import (
    blocks,
    failed_ids,
    history,
    maintenance,
    retention,
    routes,
    search,
    service,
)
from broker.services.history.machine import TaskMachine
from broker.services.history.maintenance import trim
from broker.services.history.summaries import block_of
from broker.tasks.repair.failed_runs import FailedRun, latest_final_runs
from broker.wire.task_ends import FAILED, FINAL_STATES, EndState, RunReport
from broker.wire.tasks import DAY_MS, HistoryGap, TaskFilter
from tests.broker.backup.support import restore_cluster, take_backup
from tests.broker.services.history.erasing import erase, live_data, start_erasure
from tests.broker.services.history.support import assert_replicas_agree, ids
from tests.broker.services.history.task_cluster import HOUR_MS, TaskCluster
from tests.broker.three_nodes import write_older_logs

LIMIT = 25_000
"""The size limit, which holds about 300 runs."""


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch) -> None:
    monkeypatch.setattr(blocks, "BLOCK_ROWS", 16)
    monkeypatch.setattr(routes, "BOUNDS", routes.BOUNDS[:-1])


class Site:
    """A cluster with a small history, and one queue in each of two shards."""

    def __init__(self, monkeypatch, seed: int = 0, **settings) -> None:
        self.cluster = cluster = TaskCluster(shards=3, **settings)
        monkeypatch.setattr("time.time", lambda: cluster.unix_ms / 1000)
        self.random = random.Random(seed)
        self.worker = cluster.worker(queues=("q", "q1", "q2", "q3"))
        by_shard = {}
        for queue in ("q", "q1", "q2", "q3"):
            self.worker.settle(got := self.worker.get(1, queue))
            by_shard[got[0].shard] = queue
        self.queues = by_shard[1], by_shard[2]
        self.worker.tasks.keep(bytes_max=LIMIT)

    def end(self, id: str = "", state: EndState = EndState.SUCCESS, **more):
        id = id or self.random.randbytes(8).hex()
        text = self.random.randbytes(50).hex()
        return RunReport("shop.pay", id, state, arguments=text, shown_chars=len(text), **more)

    def run(self, *ends, shard: int = 1) -> None:
        self.worker.run(ends, self.queues[shard - 1])
        self.cluster.run(1)

    def flood(self, count: int = 400, shard: int = 1, state=EndState.SUCCESS) -> None:
        for _ in range(count // 100):
            self.run(*(self.end(state=state) for _ in range(100)), shard=shard)
        self.cluster.run(45)

    def block_bytes(self) -> int:
        return sum(self.cluster.machine(shard).history.bytes_since(0) for shard in (1, 2))

    def states(self, id: str) -> list[str]:
        return [run.state for run in self.worker.tasks.runs(TaskFilter(task_id=id))]

    def reconnect(self) -> None:
        self.worker = self.cluster.worker(queues=self.queues)


def test_failures_outlive_successes_within_the_size_limit(monkeypatch) -> None:
    site = Site(monkeypatch)
    tasks = site.worker.tasks
    site.run(site.end("ok"), site.end("f", EndState.RETRY), site.end("f", EndState.FAILURE))
    site.run(site.end("lost", EndState.LOST), site.end("answer", EndState.EXPECTED))
    assert tasks.gap() is None
    site.flood(1000)
    assert ids(site.worker, states=FAILED) == ["lost", "f"]
    assert [site.states(id) for id in ("ok", "f", "answer")] == [[], ["failure"], []]
    assert sum(cause.count for cause in tasks.failures()) == 2
    assert 0.6 * LIMIT < site.block_bytes() <= LIMIT

    size, runs = tasks.size(), list(tasks.runs())
    assert (size.tasks, size.failures_since_ms) == (len(runs), 0)
    assert tasks.history(limit=1000, within=None).gap == HistoryGap(
        runs_before_ms=size.runs_since_ms
    )
    assert tasks.gap(TaskFilter(states=FAILED)) is None
    assert tasks.gap(TaskFilter(since_ms=size.runs_since_ms)) is None
    assert tasks.gap(TaskFilter(since_ms=size.runs_since_ms - 1)) is not None
    assert_replicas_agree(site.cluster)


@pytest.mark.slow
def test_failure_is_kept_for_the_retention_period_at_a_steady_rate(monkeypatch) -> None:
    site = Site(monkeypatch)
    for day in range(9):
        site.run(site.end(f"day {day}", EndState.FAILURE))
        for _ in range(2):
            site.flood(100)
            site.cluster.advance_clock(11 * HOUR_MS)
    assert ids(site.worker, states=FAILED) == [f"day {day}" for day in range(8, 1, -1)]
    assert site.worker.tasks.gap(TaskFilter(states=FAILED)) is None
    assert site.worker.tasks.gap().runs_before_ms > site.cluster.unix_ms - 2 * DAY_MS


@pytest.mark.parametrize("shard", [1, 2])
@pytest.mark.parametrize("successes_between", [0, 400])
def test_later_final_runs_of_a_failure_are_retained(monkeypatch, shard, successes_between) -> None:
    site, retry = Site(monkeypatch), str(uuid.uuid5(uuid.NAMESPACE_OID, "retry"))
    site.run(site.end("f", EndState.FAILURE))
    site.flood(successes_between)
    site.run(
        *(site.end("f", EndState.RETRY), site.end("f"), site.end(retry, parent_id="f")),
        site.end("child", parent_id="f"),
        shard=shard,
    )
    site.flood(shard=shard)
    assert site.states("f") == ["success", "failure"]
    assert (site.states(retry), site.states("child")) == (["success"], [])


def test_later_run_is_retained_by_node_without_replica_of_the_failure(monkeypatch) -> None:
    site = Site(monkeypatch, replication_factor=1)
    assert not any({1, 2} <= engine.shards.keys() for engine in site.cluster.engines.values())
    site.run(site.end("f", EndState.FAILURE))
    site.run(site.end("f"), site.end("other"), shard=2)
    site.flood(shard=2)
    assert (site.states("f"), site.states("other")) == (["success", "failure"], [])


def test_failures_beyond_their_share_are_deleted_oldest_first(monkeypatch) -> None:
    site = Site(monkeypatch)
    site.run(site.end("quiet", EndState.FAILURE), shard=2)
    site.run(site.end("first", EndState.FAILURE), site.end("quiet"))
    site.flood(300, state=EndState.FAILURE)
    site.run(site.end("last", EndState.FAILURE))
    site.flood(600)
    kept = site.cluster.machine().history
    assert 0.35 * LIMIT < kept.bytes_since(0) - kept.complete_bytes <= LIMIT / 2
    assert (site.states("first"), site.states("last")) == ([], ["failure"])
    # This failure is still in memory, but its success is gone.
    (quiet,) = site.worker.tasks.runs(TaskFilter(task_id="quiet"))
    assert quiet.ended_ms < site.worker.tasks.gap(TaskFilter(states=FAILED)).failures_before_ms


@pytest.mark.parametrize("cause", ["age", "disk space", "disabled"])
def test_other_limits_apply_to_retained_failures(monkeypatch, cause: str) -> None:
    site = Site(monkeypatch)
    cluster, tasks, began_ms = site.cluster, site.worker.tasks, site.cluster.unix_ms
    site.run(site.end("secret", EndState.FAILURE))
    site.flood()
    (block, *_), thin = cluster.machine().history.ids, cluster.machine().history.thin
    assert thin
    if cause == "age":
        cluster.advance_clock(7 * DAY_MS + 2 * HOUR_MS)
    elif cause == "disabled":
        tasks.keep(keep_ms=0)
    else:
        maintenance.trim(cluster.engines[cluster.leader_of(1)]._cluster, share=0.2)
    cluster.run(25)
    assert block not in cluster.machine().history.sorted_ids and site.states("secret") == []
    assert tasks.gap(TaskFilter(since_ms=began_ms, states=FAILED)).failures_before_ms > began_ms
    assert_replicas_agree(cluster)


def test_expired_runs_are_no_gap_for_a_client_whose_clock_is_slow(monkeypatch) -> None:
    site = Site(monkeypatch)
    cluster, tasks = site.cluster, site.worker.tasks
    site.run(*(site.end() for _ in range(blocks.BLOCK_ROWS)))
    cluster.advance_clock(7 * DAY_MS)
    cluster.run_until(lambda: tasks.size().runs_since_ms)
    monkeypatch.setattr("time.time", lambda: cluster.unix_ms / 1000 - 30)
    assert tasks.gap() is None
    assert tasks.gap(TaskFilter(since_ms=cluster.unix_ms - 8 * DAY_MS)) is not None


def test_rejected_run_makes_earlier_failures_unverifiable(monkeypatch) -> None:
    site = Site(monkeypatch)
    monkeypatch.setattr(history, "OPEN_BYTES_MAX", 1)
    site.run(site.end("f", EndState.FAILURE))
    site.run(site.end("f"))
    (run,) = site.worker.tasks.runs()
    assert run.ended_ms < site.worker.tasks.size().failures_since_ms


def test_retained_failure_can_be_erased(monkeypatch) -> None:
    site = Site(monkeypatch)
    site.run(*(site.end(id, EndState(id != "ok")) for id in ("ok", "a", "ok", "secret", "b")))
    site.flood()
    erase(site.cluster, site.worker, text="secret")
    assert ids(site.worker, states=FAILED) == ["b", "a"]
    assert b"secret" not in live_data(site.cluster)
    assert site.worker.tasks.size().tasks == len(ids(site.worker))
    assert_replicas_agree(site.cluster)


@pytest.mark.parametrize("is_pending", [False, True])
def test_thinning_cannot_undo_an_erasure(monkeypatch, is_pending: bool) -> None:
    site = Site(monkeypatch)
    cluster = site.cluster
    site.run(site.end("secret", EndState.FAILURE))
    site.flood(100)
    shard, machine = cluster.leader_replica(1), cluster.machine()
    block = block_of(shard, machine.history.ids[0])
    rows = blocks.marked_encoded_rows(block, machine.history.marks_of(0))
    if is_pending:
        monkeypatch.setattr(service.Eraser, "has_work", False)
        start_erasure(site.worker, text="secret")
    else:
        erase(cluster, site.worker, text="secret")
    shard.submit(blocks.thin_command(1, 1 + block.count, rows, revision=int(is_pending)))
    cluster.run(2)
    assert not machine.history.thin


@pytest.mark.slow
def test_size_limit_holds_while_a_shard_cannot_list_its_failures(monkeypatch) -> None:
    site, read = Site(monkeypatch), service.read_failed_ids
    busy = Refusal(Code.RESOURCE_EXHAUSTED, "busy")
    monkeypatch.setattr(retention, "OVERDUE_MS", 5000)
    monkeypatch.setattr(
        service,
        "read_failed_ids",
        lambda shard, asked: read(shard, asked) if shard.number == 1 else busy,
    )
    site.run(site.end("f", EndState.FAILURE), shard=2)
    site.run(site.end("f"))
    site.flood()
    assert site.states("f") == ["success", "failure"] and site.block_bytes() > LIMIT
    site.cluster.run_until(lambda: site.block_bytes() <= LIMIT)
    (run,) = site.worker.tasks.runs(TaskFilter(task_id="f"))
    assert run.ended_ms < site.worker.tasks.size().failures_since_ms

    monkeypatch.setattr(service, "read_failed_ids", read)
    site.run(site.end("next", EndState.FAILURE))
    site.flood()
    assert site.states("next") == ["failure"] and site.block_bytes() <= LIMIT


@pytest.mark.slow
def test_history_that_an_earlier_release_has_trimmed_reports_its_start(monkeypatch, request):
    request.addfinalizer((earlier := pytest.MonkeyPatch()).undo)
    write_older_logs(earlier)
    earlier.setattr("broker.services.history.retention.Thinner.has_work", False)
    earlier.setattr("broker.services.history.service.trim", lambda c, **_: trim(c, is_overdue=True))
    site = Site(monkeypatch)
    cluster = site.cluster
    site.run(site.end("quiet", EndState.FAILURE), shard=2)
    site.run(site.end("old", EndState.FAILURE), site.end("quiet"))
    site.flood()
    site.run(site.end("new", EndState.FAILURE))
    kept = cluster.machine().history
    assert site.states("old") == [] and (kept.checked, kept.deleted_ms) == (0, 0)
    assert site.worker.tasks.size().failures_since_ms is None

    earlier.undo()
    cluster.run_until(lambda: site.worker.tasks.size().failures_since_ms is not None)
    site.flood()
    (quiet,) = site.worker.tasks.runs(TaskFilter(task_id="quiet"))
    (new,) = site.worker.tasks.runs(TaskFilter(task_id="new"))
    assert quiet.ended_ms < site.worker.tasks.size().failures_since_ms <= new.ended_ms


@pytest.mark.slow
def test_restore_keeps_retained_failures(monkeypatch, tmp_path) -> None:
    site = Site(monkeypatch, replay_commands_max=200, log_bytes_max=20_000)
    site.run(site.end("f", EndState.FAILURE))
    site.flood(800)
    before = site.worker.tasks.size()
    take_backup(site.cluster, tmp_path / "backup")
    site.cluster = restore_cluster(tmp_path / "backup", shards=3)
    site.reconnect()
    assert site.worker.tasks.size() == before
    site.run(site.end("f"), shard=2)
    site.flood(shard=2)
    assert site.states("f") == ["success", "failure"]


@pytest.mark.slow
def test_failures_and_their_later_runs_are_found_without_reading_successes(monkeypatch) -> None:
    site, reads = Site(monkeypatch), Counter[int]()
    site.worker.tasks.keep(bytes_max=1 << 20)
    for number in range(3):
        site.run(site.end(f"f{number}", EndState.FAILURE))
        site.flood(500)
    site.run(site.end("f1"))
    site.flood(100)

    def count_rows(block, marks):
        reads[len(rows := blocks.numbered_rows(block, marks))] += 1
        return rows

    monkeypatch.setattr(search, "numbered_rows", count_rows)
    failures = site.worker.tasks.runs(TaskFilter(states=FAILED))
    runs = [FailedRun.from_run(run, has_message=True) for run in failures]
    assert reads == {1: 3}
    last, succeeded = latest_final_runs(site.worker, runs)
    assert (last.keys(), succeeded.keys()) == ({"f0", "f1", "f2"}, {"f1"})
    assert reads.keys() == {1} and reads[1] <= 8


def test_large_trim_is_split_into_steps(monkeypatch) -> None:
    site = Site(monkeypatch)
    site.flood(200)
    kept, sizes = site.cluster.machine().history, []
    monkeypatch.setattr(maintenance, "TRIM_BLOCKS_MAX", 5)
    site.cluster.advance_clock(8 * DAY_MS)
    site.cluster.run_until(lambda: sizes.append(len(kept.ids)) or not kept.ids)
    assert sorted({12, *sizes}) == [0, 2, 7, 12]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_history_is_complete_wherever_it_reports_no_gap(monkeypatch, seed: int) -> None:
    """Compare the history with a list of all runs, across restarts and changes of the limit."""
    monkeypatch.setattr(failed_ids, "STALE_MAX", 5)
    monkeypatch.setattr(failed_ids, "UNITS_MAX", 600)
    site = Site(monkeypatch, seed, replay_commands_max=300, log_bytes_max=50_000)
    cluster, chance = site.cluster, site.random
    recorded: list[tuple[int, str, EndState]] = []
    for _ in range(25):
        failed = [id for _, id, state in recorded if state in FAILED]
        failure_rate, shard = chance.choice([0, 0.02, 0.02, 0.5]), chance.choice([1, 1, 2])
        ends = [
            site.end(chance.choice(failed[-60:]), chance.choice(list(EndState)[:7]))
            if failed and chance.random() < 0.04
            else site.end(state=EndState(chance.random() < failure_rate))
            for _ in range(chance.choice([3, 40, 150]))
        ]
        site.run(*ends, shard=shard)
        (newest,) = site.worker.tasks.history(limit=1, within=None).runs
        recorded += [(newest.ended_ms, each.task_id, each.state) for each in ends]
        if chance.random() < 0.15:
            site.worker.tasks.keep(bytes_max=chance.choice([LIMIT // 2, LIMIT, 2 * LIMIT]))
        cluster.run(chance.choice([1, 10, 25]))
        if chance.random() < 0.15:
            site.worker.send(p.Goodbye())
            cluster.start(cluster.leader_of(shard))
            cluster.run(60)
            site.reconnect()
        _assert_complete(site, recorded)
    cluster.run(100)
    size = site.worker.tasks.size()
    assert site.block_bytes() <= size.bytes_max and cluster.machine().history.thinned_ms
    assert size.tasks == len(ids(site.worker))
    assert_replicas_agree(cluster)
    for engine in cluster.engines.values():
        engine.shards[2].machine[TaskMachine].check()


def _assert_complete(site: Site, recorded: list[tuple[int, str, EndState]]) -> None:
    def search(**wanted) -> Counter[tuple[int, str, EndState]]:
        runs = site.worker.tasks.runs(TaskFilter(**wanted))
        return Counter((run.ended_ms, run.task_id, EndState[run.state.upper()]) for run in runs)

    everything, repeats = search(), search(repeats=True)
    size, failed, needed = site.worker.tasks.size(), set(), Counter()
    for at_ms, id, state in recorded:
        if state in FAILED and at_ms >= size.failures_since_ms:
            failed.add(id)
        needed[at_ms, id, state] += id in failed and state in FINAL_STATES
    assert needed <= repeats and everything <= Counter(recorded)
    assert Counter(each for each in recorded if each[0] >= size.runs_since_ms) <= everything
