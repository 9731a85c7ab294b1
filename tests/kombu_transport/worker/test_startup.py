"""Tests of a worker that loses the cluster while it starts."""

import pytest

from tests.support.celery_worker import Worker
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow


def test_worker_reconnects_after_outage_during_mingle(tmp_path):
    gate = tmp_path / "gate"
    with (
        Cluster(tmp_path / "cluster", nodes=1) as cluster,
        Worker(
            cluster.url,
            tmp_path,
            pool="solo",
            configuration={"broker_transport_options": {"reconnect_timeout": 2}},
            arguments=("--include", "tests.kombu_transport.worker.wait_in_mingle"),
            mingle=True,
            environment={"GATE": str(gate)},
        ) as worker,
    ):
        eventually(lambda: "at the gate" in worker.log(), 30, "the worker to connect")
        cluster.kill("n1")
        gate.touch()
        eventually(lambda: "Connection to broker lost" in worker.log(), 30, "the greeting to fail")
        cluster.restart("n1")
        worker.wait_ready()


@pytest.mark.parametrize("method", ["queue_bind", "basic_consume"])
def test_worker_reconnects_if_its_control_queue_expires_before_it_is_used(tmp_path, method):
    with (
        Cluster(tmp_path / "cluster", nodes=1) as cluster,
        Worker(
            cluster.url,
            tmp_path,
            pool="solo",
            configuration={"control_queue_expires": 2},
            arguments=("--include", "tests.kombu_transport.worker.expire_control_queue"),
            environment={"METHOD": method},
        ) as worker,
    ):
        worker.wait_ready()
        assert "pidbox' has expired" in worker.log()
