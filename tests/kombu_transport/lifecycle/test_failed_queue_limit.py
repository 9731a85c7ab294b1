"""Tests that `celery.failed` keeps failures when it cannot track more deduplication IDs."""

import pytest
from click.testing import CliRunner

from broker.cli import cli
from broker.wire.queues import FAILED_TASKS
from kombu_transport import safe_defaults
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def url(tmp_path):
    with Cluster(tmp_path, nodes=1, shards=2) as cluster:
        cluster.wait_ready()
        words = ["cluster", "limits", "--set", "dedup_ids_per_queue_max=2", "--url", cluster.url]
        done = CliRunner().invoke(cli, words)
        assert done.exit_code == 0, done.output
        yield cluster.url


@pytest.mark.parametrize("max_retries", [0, 3])
def test_failures_are_kept_beyond_deduplication_limit(app, client, start_worker, max_retries):
    safe_defaults(app, keep_failed=True)
    app.conf.task_publish_retry_policy = {"max_retries": max_retries}

    @app.task(name="pay", shared=False)
    def pay():
        raise KeyError

    def kept():
        return [each.task_id for each in client.browse(FAILED_TASKS, "ready", None, 10).messages]

    client.declare_queue(FAILED_TASKS)
    ids = [pay.delay().id for _ in range(5)]
    start_worker()
    eventually(lambda: sorted(kept()) == sorted(ids), 20, "five dead letters")
    letters = client.browse(FAILED_TASKS, "ready", None, 10).messages
    assert sum("x-deduplication-id" in each.headers for each in letters) == 2
