"""Tests that `FollowRuns` reports each matching run once, or else a gap."""

import pytest

from broker.errors import Code, Refused
from broker.services.history import blocks, feed
from broker.wire.run_feed import pack_checksums
from broker.wire.task_ends import EndState, Follower
from broker.wire.tasks import ANY_OF_MAX, TaskFilter
from tests.broker.services.history.task_cluster import TaskCluster, end

QUEUES = ("q", "q1", "q2", "q3")


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr(blocks, "BLOCK_ROWS", 16)
    monkeypatch.setattr(feed, "BLOCK_ROWS", 16)
    return TaskCluster(shards=3)


class Reader:
    def __init__(self, worker, *ids):
        self.worker, self.checksums, self.after = worker, pack_checksums(ids), ()
        assert self.read() == []

    def read(self):
        steps = []
        while not steps or steps[-1].has_more:
            steps.append(self.worker.tasks._follow(self.checksums, self.after))
            self.after = steps[-1].next
        self.steps, self.has_gap = len(steps), any(step.has_gap for step in steps)
        return [run for step in steps for run in step.runs]


def test_feed_lists_only_new_runs_that_name_an_id_in_own_virtual_host(cluster):
    ann, stranger = cluster.worker(), cluster.worker(vhost="other")
    ann.run([end(id="earlier", group_id="w")])
    reader = Reader(ann, "w", "")
    stranger.run([end(id="foreign", group_id="w")])
    related = [
        end(id="w", state=EndState.FAILURE, message="no"),
        end(id="member", group_id="w"),
        end(id="step", followers=(Follower("next", "t"), Follower("w", "t"))),
        end(id="part", followers=(Follower("body", "t", "w"),)),
    ]
    ann.run([end(id="other"), *related, end(id="child", parent_id="w", root_id="w")])
    found = [(run.task_id, run.state, run.has_message, run.ids) for run in reader.read()]
    assert found == [(each.task_id, each.state, bool(each.message), ("w",)) for each in related]
    assert reader.read() == [] and not reader.has_gap


@pytest.mark.parametrize("batches_per_read", [1, 3, 40])
def test_feed_lists_each_run_once_across_blocks_and_a_failover(cluster, batches_per_read):
    ann, sent, found = cluster.worker(queues=QUEUES), [], []
    reader = Reader(ann, "w")
    for batch in range(1, 41):
        ids = [f"{batch}-{n}" for n in range(1 + batch % 7)]
        ann.run([end(id=id, group_id="w") for id in ids], QUEUES[batch % 4])
        sent += ids
        if batch == 20:
            cluster.transfer(cluster.followers()[0])
        if batch % batches_per_read == 0 or batch == 40:
            found += [run.task_id for run in reader.read()]
            assert not reader.has_gap
    assert sorted(found) == sorted(sent) and len(cluster.machine().history.ids) > 1
    assert (reader.steps > 1) == (batches_per_read == 40)


@pytest.mark.parametrize(("count", "has_gap"), [(20, False), (21, True)])
def test_reader_that_falls_behind_skips_to_newest_run(cluster, monkeypatch, count, has_gap):
    monkeypatch.setattr(feed, "BEHIND_ROWS_MAX", 20)
    reader = Reader(ann := cluster.worker(), "w")
    ann.run([end(id="w")] * count)
    assert (len(reader.read()), reader.has_gap) == (0 if has_gap else count, has_gap)
    ann.run([end(id="w")])
    assert (len(reader.read()), reader.has_gap) == (1, False)


def test_feed_reports_gap_for_cursor_ahead_of_history_and_without_history(cluster):
    reader = Reader(ann := cluster.worker(), "w")
    reader.after = (1 << 40, 1)
    assert reader.read() == [] and reader.has_gap and reader.after == (1, 1)
    ann.tasks.keep(keep_ms=0)
    cluster.run_until(lambda: cluster.machine().history.is_off)
    assert reader.read() == [] and reader.has_gap


def test_search_finds_runs_that_name_any_of_several_ids(cluster):
    ann, stranger = cluster.worker(), cluster.worker(vhost="other")
    stranger.run([end(id="a")])
    related = [end(id="a"), end(id="m", group_id="b"), end(id="s", followers=(Follower("c", "t"),))]
    for each in related * 2:  # in blocks, and the last in memory
        ann.run([*(end(id=f"child{n}", parent_id="a", root_id="a") for n in range(16)), each])
    cluster.run_until(lambda: any(cluster.machine(shard).history.ids for shard in (1, 2)))
    found = ann.tasks._search_page(TaskFilter(any_of=("a", "b", "c", "")), (), 100)
    rows = found.rows
    while found.next:
        found = ann.tasks._search_page(TaskFilter(any_of=("a", "b", "c", "")), found.next, 100)
        rows += found.rows
    assert [row.end.task_id for row in rows] == list("smasma")
    with pytest.raises(Refused):
        ann.tasks._search_page(TaskFilter(any_of=("a",) * (ANY_OF_MAX + 1)), (), 100)


@pytest.mark.parametrize(("checksums", "after"), [(b"abc", ()), (b"abcd", (1,))])
def test_feed_rejects_invalid_operation(cluster, checksums, after):
    with pytest.raises(Refused) as caught:
        cluster.worker().tasks._follow(checksums, after)
    assert caught.value.code == Code.INVALID_ARGUMENT
