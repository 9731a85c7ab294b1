"""Checks that the load generator completes its tasks and notices a lost result."""

from contextlib import closing

import pytest

from benchmarks.capacity import declare_queues, measure
from benchmarks.celery_load import CeleryLoad
from benchmarks.light_client import LightClients, LoadError
from benchmarks.quiet_cluster import quietly_running
from broker import protocol as p
from tests.support.cluster import Cluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with quietly_running(Cluster(tmp_path_factory.mktemp("capacity"), nodes=1)) as running:
        yield running


@pytest.mark.slow
def test_capacity_run_completes_every_task(cluster):
    capacity = measure(cluster, queues=2, producers=4, workers=2, rate=0, seconds=1)
    assert capacity.tasks > 0
    assert cluster.nodes[0].metric("raftmq_acked_total") >= capacity.tasks


def test_load_verification_fails_if_result_is_missing(cluster):
    with closing(LightClients()) as clients:
        homes, address = declare_queues(cluster, clients, 3), cluster.nodes[0].address
        load = CeleryLoad(clients, {"queue2": homes["queue2"]}, [address], producers=1, workers=1)
        load.run(0.1)
        load.verify()
        admin = clients.connect(address)
        clients.wait_idle()
        clients.call(admin, p.DeleteResult(admin.seq, next(iter(load._samples))))
        with pytest.raises(LoadError, match="is missing"):
            load.verify()
