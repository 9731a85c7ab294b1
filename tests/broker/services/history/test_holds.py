"""Tests of how a cluster records the runs that raised `Hold`."""

import pytest

from broker import protocol as p
from broker.actions.tasks.run_filters import RunFilters
from broker.core.shard.shard import BATCHES_KEPT
from broker.errors import ConfigError
from broker.services.history.blocks import BLOCK_ROWS
from broker.services.history.shard_status import snapshot_status
from broker.wire.features import Release
from broker.wire.task_ends import HOLD_ERROR, EndState, encode_end
from tests.broker.services.history.task_cluster import TaskCluster, end
from tests.broker.services.history.test_findings import metric

HELD = end(state=EndState.RETRY, id="7", error=HOLD_ERROR, arguments="('ann@example.org',)")


def hold(worker, message, record):
    delivery = message.shard, message.queue, message.id, message.token
    worker.call(lambda seq: p.HoldMessage(seq, *delivery, 0, record))


def states(worker):
    return [each.state for each in worker.tasks.history().runs]


def test_holds_are_counted_apart_from_retries():
    cluster = TaskCluster(hours_ago=0)
    worker = cluster.worker()
    worker.run([end(state=EndState.RETRY)])
    for message in worker.get(BLOCK_ROWS):
        hold(worker, message, encode_end(HELD))
    assert worker.tasks.numbers(0).total.states == {"retry": 1, "hold": BLOCK_ROWS}
    assert metric(cluster, "raftmq_task_runs_total", task="shop.pay", state="hold") == [BLOCK_ROWS]
    (task,) = snapshot_status(cluster.leader_replica(1), cluster.unix_ms)().tasks
    assert (task.retried, task.failed) == (1, 0)
    assert cluster.machine().history.ids, "the runs are sealed although nothing is settled"


def test_hold_is_recorded_once_and_hides_arguments():
    worker = TaskCluster().worker()
    (message,) = worker.get(1)
    for _ in range(2):  # the message has been redelivered by the second time
        hold(worker, message, encode_end(HELD))
    (run,) = worker.tasks.history().runs
    assert (run.state, run.task_id, run.arguments) == ("hold", "7", "('***',)")


@pytest.mark.parametrize(
    ("record", "older"),
    [(b"", {}), (b"\xc1", {}), (encode_end(end()), {}), (encode_end(HELD), {"n3": Release.V0_5})],
    ids=["older worker", "invalid record", "other outcome", "older node"],
)
def test_hold_requeues_its_task_without_usable_record(record, older):
    worker = TaskCluster(older=older).worker()
    (message,) = worker.get(1)
    hold(worker, message, record)
    assert [each.id for each in worker.deliveries()] == [message.id] * 2
    assert states(worker) == []


def test_settled_run_with_the_same_error_counts_as_in_earlier_releases():
    worker = TaskCluster(hours_ago=0).worker()
    worker.run([HELD])
    assert worker.tasks.numbers(0).total.states == {"retry": 1}


@pytest.mark.parametrize("state", ["hold", "put on hold"])
def test_filter_selects_only_holds(state):
    assert RunFilters(state=state).task_filter(None).error == HOLD_ERROR
    with pytest.raises(ConfigError):
        RunFilters(state=f"{state},failed")


def test_publish_time_does_not_decrease_if_the_log_is_compacted_during_a_hold():
    """Clients of 0.5.0 take a held run for a retry, and the run that was sent last for final."""
    cluster = TaskCluster(replay_commands_max=200, log_bytes_max=20_000)
    worker = cluster.worker()
    cluster.run(30)
    held = []
    for _ in range(5):  # each follows a pause, so its interpolated time is too early
        cluster.run(3)
        first, *others = worker.get(50)
        worker.settle(others)  # the sweeper then keeps the body without its entry
        held.append(first)
    for _ in range(3):
        for _ in range(BATCHES_KEPT):
            worker.run([end()] * 20)
        cluster.run(50)
    for first in held:
        hold(worker, first, encode_end(HELD))
        second = worker.deliveries()[-1]
        assert second.id == first.id and 0 <= second.sent_ms - first.sent_ms < 1000
