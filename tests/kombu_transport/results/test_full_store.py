"""Tests that tasks reach their final states when the result store is full."""

from __future__ import annotations

import pytest
from celery import Celery, chord

from broker.testing.celery_worker import running_worker
from tests.support.cluster import Cluster, eventually
from tests.support.commands import raftmq

pytestmark = pytest.mark.slow

LIMIT = 8


def invert(number):
    return 1 / number


def total(numbers):
    return sum(numbers)


def test_new_results_evict_oldest_results(tmp_path):
    with Cluster(tmp_path, nodes=1, shards=2) as cluster:
        cluster.wait_ready()
        words = ("cluster", "limits", "--set", f"results_per_shard_max={LIMIT}")
        assert raftmq(*words, "--url", cluster.url, cwd=tmp_path).returncode == 0
        with Celery(broker=cluster.url, backend=cluster.url, set_as_current=False) as app:
            task, body = (app.task(each, shared=False) for each in (invert, total))
            app.backend.client.results.put("of the scheduler", b"kept", ttl=600)
            with running_worker(app, shutdown_timeout=60):
                first = task.delay(1)
                assert first.get(timeout=30) == 1
                for _ in range(2 * LIMIT):
                    with pytest.raises(ZeroDivisionError):
                        task.delay(0).get(timeout=30)
                assert chord([task.s(1), task.s(2)], body.s())().get(timeout=30) == 1.5
            assert app.backend.get(app.backend.get_key_for_task(first.id)) is None
            assert app.backend.client.results.get("of the scheduler") == b"kept"
            app.backend.client.close()
        node = cluster.nodes[0]
        eventually(lambda: node.metric("raftmq_results_evicted_total") > LIMIT, 10, "the metric")
