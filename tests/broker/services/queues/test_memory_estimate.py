"""Tests for the memory size that a full node reports for a queue."""

import tracemalloc

import pytest

from broker.server.space import PAUSE_MS
from broker.services.queues.machine import QueueMachine
from tests.broker.services.queues.clusters import ClusterClient
from tests.broker.services.queues.fairness.harness import OneQueue
from tests.broker.services.queues.fairness.key_cluster import declare, publish
from tests.broker.services.queues.machines import machine
from tests.broker.services.queues.unique.harness import UniqueShard

MESSAGES = 5000


def estimated_to_actual(shard):
    """Return the estimate as a multiple of the memory that a copy of the shard allocates."""
    copy, snapshot = machine(), shard.snapshot()
    tracemalloc.start()
    try:
        copy.restore(snapshot)
        actual, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    return next(copy[QueueMachine].owners()).estimate_memory(MESSAGES) / actual


@pytest.mark.parametrize("keys", [MESSAGES // 10, MESSAGES])
def test_estimate_includes_fairness_keys(keys):
    queue = OneQueue()
    queue.publish(f"tenant-{number % keys}" for number in range(MESSAGES))
    assert 0.7 < estimated_to_actual(queue.shard) < 1.6


@pytest.mark.slow
@pytest.mark.parametrize("ids", [100, MESSAGES])
def test_estimate_includes_unique_tasks(ids):
    queue = UniqueShard()
    queue.call_many([1 + number % ids for number in range(MESSAGES)])
    assert 0.7 < estimated_to_actual(queue.shard) < 1.6


def test_node_reports_memory_of_keys_and_their_messages():
    client = ClusterClient()
    declare(client, "q")
    for key in "aab":
        publish(client, key)
    client.three_nodes.run(PAUSE_MS // 50 + 10)
    (usage,) = client.three_nodes.engines["n1"].pressure.usage
    assert (usage.name, usage.memory) == ("q", 2 * 450 + 3 * (40 + 33))
