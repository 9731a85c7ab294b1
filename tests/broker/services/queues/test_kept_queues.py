"""Tests the limits of `celery.lost`, and of the oversized failures in `celery.failed`."""

import pytest

from broker import protocol as p
from broker.errors import Code, Refused
from broker.health import run_health_checks
from broker.services.queues.machine import QueueMachine
from broker.wire.queues import DEATHS, FAILED_TASKS, LOST_TASKS
from broker.wire.tasks import DAY_MS, HISTORY_MS, KeepHistory
from tests.broker.services.history.task_cluster import TaskCluster

SIZE = 70_000


class Kept:
    """A queue of dead letters on three nodes."""

    def __init__(self, name):
        self.cluster, self.name = TaskCluster(), name
        self.client = self.cluster.worker(queues=())
        self.do(p.DeclareQueue, name)

    def do(self, operation, *arguments, **named):
        return self.client.call(lambda seq: operation(seq, *arguments, **named))

    def publish(self, reason, size=SIZE, priority=0):
        headers = {DEATHS: [{"reason": reason, "queue": "q"}]}
        payload = p.encode_content(p.Content({}, headers, b"x" * size))
        self.do(p.Publish, "", self.name, True, priority, None, payload)

    def reasons(self):
        """Return the death reasons of the remaining messages, oldest first."""
        self.cluster.run(60)
        record = self.cluster.engines["n1"]._cluster.topology.queue_named("/", self.name)
        shard = self.cluster.leader_replica(record.shard)
        ids = sorted(shard.machine[QueueMachine].view.messages(record.id))
        return [p.headers_of(shard.message(id).payload)[DEATHS][0]["reason"] for id in ids]


def test_only_oversized_failures_expire_with_the_history():
    kept = Kept(FAILED_TASKS)
    kept.publish("oversized", priority=9)
    kept.publish("rejected")
    kept.cluster.advance_clock(HISTORY_MS - DAY_MS)
    kept.publish("oversized")
    assert kept.reasons() == ["oversized", "rejected", "oversized"]
    kept.cluster.advance_clock(2 * DAY_MS)
    assert kept.reasons() == ["rejected", "oversized"]


def test_oldest_oversized_failures_are_removed_beyond_the_size_of_the_history():
    kept = Kept(FAILED_TASKS)
    kept.do(KeepHistory, bytes_max=1 << 20)
    for reason in ("rejected", "oversized", "oversized", "delivery_limit", "oversized"):
        kept.publish(reason, 400_000)
    assert kept.reasons() == ["rejected", "oversized", "delivery_limit", "oversized"]


@pytest.mark.slow
def test_oversized_failures_cause_no_warning_of_unlimited_growth():
    kept = Kept(FAILED_TASKS)
    for _ in range(100):
        kept.publish("oversized")
    assert len(kept.reasons()) == 100
    record = kept.cluster.engines["n1"]._cluster.topology.queue_named("/", FAILED_TASKS)
    status = kept.cluster.engines[kept.cluster.leader_of(record.shard)].status()
    assert not [each for each in run_health_checks(status) if "FailedTasks" in each.name]


def test_no_policy_drops_a_lost_task():
    kept = Kept(LOST_TASKS)
    limits = {"message-ttl": 1, "max-length": 1, "max-length-bytes": 1, "expires": 1}
    kept.do(p.SetPolicy, "all", ".*", "queues", 0, limits)
    kept.publish("lost", 10)
    kept.publish("lost", 10)
    kept.cluster.advance_clock(100 * DAY_MS)
    assert kept.reasons() == ["lost", "lost"]


def test_lost_tasks_cannot_be_consumed():
    with pytest.raises(Refused) as refused:
        Kept(LOST_TASKS).do(p.Consume, 1, LOST_TASKS, 1)
    assert refused.value.code == Code.NOT_ALLOWED
