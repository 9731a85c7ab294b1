"""Tests of retries, chain steps and chord bodies while the broker is down or full."""

import logging
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from math import inf
from pathlib import Path

import pytest
from celery import Celery, chain, states

from kombu_transport.reconnection import Reconnection
from tests.end_to_end.storage.disks import DISK_OF_ONE_BYTES, fill_disk, small
from tests.kombu_transport.results.support import Request, app_on_cluster, worker_of
from tests.support import results_app as tasks
from tests.support.cluster import Cluster, eventually
from tests.support.entry_points import entry_points_installed

pytestmark = pytest.mark.slow


def test_chord_body_is_sent_after_broker_recovers(
    single: Cluster, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING, "kombu_transport")
    Reconnection.warned_at = -inf
    with Cluster(tmp_path, nodes=1) as broker, ThreadPoolExecutor(1) as worker:
        broker.wait_ready()
        [node] = broker.nodes
        backend = f"kombu_transport.results:RaftMQBackend+{single.url}"
        app = Celery("chord", broker=broker.url, backend=backend, set_as_current=False)
        app.conf.task_publish_retry_policy = {"max_retries": 0}
        app.conf.task_default_queue = f"body-{uuid.uuid4().hex}"
        body = app.signature("body")
        result = body.freeze()
        group = uuid.uuid4().hex
        app.backend.set_chord_size(group, 1)
        broker.kill(node)
        counted = worker.submit(
            app.backend.on_chord_part_return, Request(group, 0, body), states.SUCCESS, 7
        )
        try:
            eventually(lambda: "still unreachable" in caplog.text, 20, "a first attempt")
        finally:
            broker.restart(node)
        counted.result(40)
        assert broker.queue(app.conf.task_default_queue).ready == 1
        assert result.state == states.PENDING


def test_chain_continues_after_broker_recovers(tmp_path: Path) -> None:
    """Without RaftMQ's retries, Celery would fail the finished task and the rest of its chain."""
    with Cluster(tmp_path, nodes=1) as cluster, entry_points_installed(tmp_path / "installed"):
        cluster.wait_ready()
        with app_on_cluster(cluster.url) as app:
            queue = app.conf.task_default_queue
            brief = {"reconnect_timeout": 0.5}
            settings = {
                "broker_transport_options": brief,
                "task_publish_retry_policy": {"max_retries": 0},
            }
            path, gate = tmp_path / "lines", tmp_path / "gate"
            with worker_of(cluster.url, tmp_path, queue, configuration=settings) as worker:
                worker.wait_ready()
                held = tasks.hold.s(str(path), 7, str(gate))
                result = chain(held, tasks.add.s(1))()
                eventually(lambda: path.exists(), 20, "the first task to run")
                cluster.kill(cluster.nodes[0])
                gate.touch()
                eventually(lambda: "waiting for it" in worker.log(), 30, "an attempt")
                cluster.restart(cluster.nodes[0])
                assert result.get(timeout=40) == 8


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """The data directory of n1, on a small file system."""
    yield from small(tmp_path / "n1" / "data", DISK_OF_ONE_BYTES)


def test_follow_ups_and_results_wait_for_free_disk_space(tmp_path: Path, disk: Path) -> None:
    with Cluster(tmp_path, nodes=1, shards=2) as cluster, entry_points_installed(tmp_path / "i"):
        cluster.wait_ready()
        with app_on_cluster(cluster.url) as app:
            runs, errbacks = tmp_path / "runs", tmp_path / "errbacks"
            large = "x" * 40_000
            small_chain = chain(tasks.add.s(1, 2), tasks.add.s(3))()
            tasks.fail.apply_async(("now",), link_error=tasks.flaky.si(str(errbacks)))
            results = [
                tasks.flaky.delay(str(runs)),
                tasks.replaced.delay(large, "r"),
                chain(tasks.add.s("a", "b"), tasks.add.s(large))(),
                tasks.add.delay(large, "z"),
            ]
            other = fill_disk(disk, left=DISK_OF_ONE_BYTES // 110)  # plus the node's ballast
            eventually(lambda: "no room" in cluster.nodes[0].log(), 20, "the node to fill up")
            queue = app.conf.task_default_queue
            with worker_of(cluster.url, tmp_path, queue, concurrency=4) as worker:
                worker.wait_ready()
                assert small_chain.get(timeout=40) == 6 and results[0].get(timeout=40) == "done"
                eventually(errbacks.exists, 20, "the errback")
                eventually(
                    lambda: worker.log().count("is waiting for free") >= 3, 30, "all to wait"
                )
                assert [result.state for result in results[1:]] == [states.PENDING] * 3
                other.unlink()
                values = [result.get(timeout=40) for result in results[1:]]
                assert values == [f"{large}r", f"ab{large}", f"{large}z"]
