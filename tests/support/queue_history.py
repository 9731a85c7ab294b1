"""Writes a past queue history into the data directory of a stopped node."""

import time

from broker.client import Client, Content
from broker.server.queue_history_files import QueueHistoryFiles
from broker.services.queues.history.tables import pack_table, vhost_id
from broker.services.queues.history.tiers import HistorySlice, HistoryTiers
from broker.wire.queue_history import KEPT_MS, SAMPLE_MS, QueueRow
from tests.support.cluster import Cluster

PEAK = 9000
"""The depth of the queue in one hour, three days ago. Otherwise it is below 100."""


def add_past_week(cluster: Cluster, queue: str) -> None:
    """Declare a queue with one message, and restart a single node with a week of history.

    The queue receives 2 messages per second and acknowledges 1. Each resolution has one gap.
    """
    with Client(cluster.url) as client:
        client.declare_queue(queue)
        client.publish(Content({}, {}, b""), routing_key=queue)
        found = client.channel().get(queue)
        assert found is not None
        ids = (vhost_id("/"), found.message.queue)
    (node,) = cluster.nodes
    cluster.terminate(node)
    now_ms = time.time_ns() // 1_000_000
    saved: dict[int, list[HistorySlice]] = {}
    for step_ms, kept_ms in KEPT_MS.items():
        samples, count = step_ms // SAMPLE_MS, kept_ms // step_ms
        saved[step_ms] = []
        for age in range(count, 0, -1):
            ready = PEAK if (step_ms, age) == (3_600_000, 72) else 20 + abs(age % 60 - 30)
            row = QueueRow(samples, 20 * samples, 10 * samples, ready, 10 * ready, 20, 10)
            table = pack_table(dict.fromkeys(ids, row), samples, len(ids))
            start_ms = now_ms - now_ms % step_ms - age * step_ms
            if not count // 2 <= age < count // 2 + 10:
                saved[step_ms].append(HistorySlice(start_ms, (table,) * cluster.shards))
    history = HistoryTiers(cluster.shards)
    history.restore(saved)
    QueueHistoryFiles(node.data_dir, history, lambda: True).save()
    cluster.restart(node)
    cluster.wait_ready()
