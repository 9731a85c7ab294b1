"""Tests that a cluster that is full of results rejects new tasks and keeps the finished ones."""

import json
import threading
from contextlib import contextmanager, suppress

import pytest
from celery import Celery, chord

from broker.testing.celery_worker import running_worker
from kombu_transport.errors import StorageFull
from tests.support.cluster import Cluster, eventually
from tests.support.commands import raftmq

pytestmark = pytest.mark.slow

LIMIT = 8
PAGE = "x" * 400_000
GATE = threading.Event()


def invert(number):
    return 1 / number


def total(numbers):
    return sum(numbers)


def render(waits=False):
    assert not waits or GATE.wait(120)
    return PAGE


@contextmanager
def application(cluster, **settings):
    cluster.wait_ready()
    with Celery(broker=cluster.url, backend=cluster.url, set_as_current=False) as app:
        app.conf.update(settings)
        yield app
        app.backend.client.close()


def try_delay(task):
    with suppress(StorageFull):
        return task.delay()


def stored(app, result):
    """Read a result from the cluster, because an `AsyncResult` caches it."""
    value = app.backend.get(app.backend.get_key_for_task(result.id))
    return value and json.loads(value)["result"]


def test_cluster_full_of_results_rejects_tasks_and_recovers_after_purge(tmp_path):
    settings = {"RAFTMQ_STORE_BYTES_MAX": "48MiB", "RAFTMQ_SPARE_BYTES": "3MiB"}
    with Cluster(tmp_path, shards=2, settings=settings) as cluster, application(cluster) as app:
        task, finished = app.task(render, shared=False), []

        def finish(result):
            result.get(timeout=30)
            finished.append(result)

        def is_full():
            while result := try_delay(task):
                finish(result)
            return any(node.metric("raftmq_no_room") for node in cluster.nodes)

        def command(*words):
            return raftmq(*words, "--url", cluster.url, cwd=tmp_path).stdout

        GATE.clear()
        with running_worker(app, pool="threads", concurrency=3, shutdown_timeout=60):
            running = [task.delay(waits=True) for _ in range(2)]
            try:
                while cluster.nodes[0].metric("raftmq_store_free_ratio") > 0.19:
                    finish(task.delay())
                eventually(lambda: "Task results take" in command("doctor"), 30, "the warning")
                eventually(is_full, 60, "the results to fill the data files")
                with pytest.raises(StorageFull, match="raftmq task purge-results"):
                    task.delay()
            finally:
                GATE.set()
            assert [each.get(timeout=30) for each in running] == [PAGE, PAGE]
            assert all(stored(app, each) == PAGE for each in finished) and len(finished) > 80

            assert "nothing to delete" in command("task", "purge-results", "--older-than", "1h")
            purged = command("task", "purge-results", "--older-than", "0s", "--yes", "--json")
            assert json.loads(purged) == {"results": len(finished) + 2, "dry_run": False}
            result = eventually(lambda: try_delay(task), 60, "publishing to resume")
            assert result.get(timeout=30) == PAGE
        assert not any(node.metric("raftmq_results_evicted_total") for node in cluster.nodes)


def test_queued_tasks_evict_oldest_results_and_new_tasks_wait_for_expiry(tmp_path):
    with Cluster(tmp_path, nodes=1, shards=2) as cluster, application(cluster) as app:
        words = ("cluster", "limits", "--set", f"results_per_shard_max={LIMIT}")
        assert raftmq(*words, "--url", cluster.url, cwd=tmp_path).returncode == 0
        task, body, page = (app.task(each, shared=False) for each in (invert, total, render))
        app.backend.client.results.put("of the scheduler", b"kept", ttl=600)
        first, failing = task.delay(1), [task.delay(0) for _ in range(2 * LIMIT)]
        summed = chord([task.s(1), task.s(2)], body.s())()
        node = cluster.nodes[0]
        with running_worker(app, shutdown_timeout=60):
            assert summed.get(timeout=30) == 1.5
            assert stored(app, first) is None
            assert app.backend.client.results.get("of the scheduler") == b"kept"
            eventually(
                lambda: node.metric("raftmq_results_evicted_total") > LIMIT, 10, "the metric"
            )
            pages = []
            while sent := try_delay(page):  # until the node has noticed that the shard is full
                assert sent.get(timeout=30) == PAGE
                pages.append(sent)
            for each in (*failing, summed, *pages):
                app.backend.client.results.expire(f"celery-task-meta-{each.id}", 0.1)
            assert eventually(lambda: try_delay(page), 30, "the expiry").get(timeout=30) == PAGE
