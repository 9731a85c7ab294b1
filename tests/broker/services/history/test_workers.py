"""Tests for the records of disconnected workers: checkpoints and mass disconnects."""

import itertools

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker import protocol as p
from broker.health.task_checks import gone_workers
from broker.services.history import workers
from broker.services.history.workers import ShardWorkers, WorkersState
from broker.wire.commands import SAID_GOODBYE
from broker.wire.task_ends import EndState
from broker.wire.tasks import DAY_MS, GoneWorker
from tests.broker.services.history.task_cluster import TaskCluster, end

MESSAGES = st.integers(0, 5)
GOES = st.tuples(
    st.sets(MESSAGES), st.sampled_from(["", SAID_GOODBYE]), st.integers(0, DAY_MS // 2)
)
ENDS = st.tuples(MESSAGES, st.sampled_from([EndState.LOST, EndState.SUCCESS]), st.booleans())


def disconnect_worker(shard: ShardWorkers, session: int, lost, reason: str, now_ms: int) -> None:
    said = {"worker": f"w{session}", "host": "web1", "pid": "1", "vhost": "/"}
    shard.add(GoneWorker(session=session, since_ms=now_ms, **said))
    shard.record_in_flight(session, [], [(id, "q") for id in lost])
    shard.record_disconnect(session, reason, now_ms)


def restored(shard: ShardWorkers) -> ShardWorkers:
    state = msgspec.msgpack.decode(msgspec.msgpack.encode(shard.state()), type=WorkersState)
    return ShardWorkers(state.present, state.gone)


@pytest.mark.slow
@given(st.lists(GOES | ENDS, max_size=30))
def test_restored_replica_has_same_pending_finalizations(steps) -> None:
    shard, now_ms, sessions = ShardWorkers(), DAY_MS, itertools.count(1)
    limits = workers.GONE_MAX, workers.ALL_LISTED_MAX
    workers.GONE_MAX, workers.ALL_LISTED_MAX = 3, 5
    try:
        for what, how, more in steps:
            if isinstance(what, set):
                now_ms += more
                disconnect_worker(shard, next(sessions), what, how, now_ms)
                assert all(each.at_ms > now_ms - DAY_MS for each in shard.gone)
            else:
                shard.record_final_state("q", what, end("pay" if more else "", how))
            assert shard.pending_finalization == restored(shard).pending_finalization
            assert len(shard.gone) <= 3 and sum(len(each.tasks) for each in shard.gone) <= 5
    finally:
        workers.GONE_MAX, workers.ALL_LISTED_MAX = limits


def test_worker_disconnect_does_not_reindex_tasks_of_other_workers() -> None:
    """A network failure can disconnect hundreds of workers in one entry."""
    shard = ShardWorkers()
    disconnect_worker(shard, 1, range(50), "", DAY_MS)
    before = shard.pending_finalization["q", 0]
    disconnect_worker(shard, 2, range(50, 100), "", DAY_MS)
    assert shard.pending_finalization["q", 0] is before and len(shard.pending_finalization) == 100


def test_clean_disconnect_during_failover_is_not_reported_as_lost_worker() -> None:
    cluster = TaskCluster(shards=3)
    number = next(n for n in (1, 2) if cluster.leader_of(n) != cluster.leader_of(0))
    node = cluster.leader_of(0)
    ann = cluster.worker(node, queues=("q", "q1", "q2", "q3"))
    assert cluster.machine(number).workers.present
    del cluster.engines[cluster.leader_of(number)]
    ann.send(p.Goodbye())
    cluster.run(100)
    (gone,) = cluster.machine(number).workers.gone
    assert gone.reason == ""  # The new leader only found that the session was missing.
    shards = cluster.engines[node].status().tasks
    assert gone_workers(shards) == []
