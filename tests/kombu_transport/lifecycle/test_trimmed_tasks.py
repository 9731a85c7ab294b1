"""Tests that removed tasks free their disk space without a worker and are still finalized."""

import pytest
from celery import chain, chord

from broker.actions.tasks.retry import Again, retry_task
from broker.errors import Refused
from tests.kombu_transport.lifecycle.failing_chord import Shop
from tests.kombu_transport.lifecycle.support import WAIT_S
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow

MIB = 1 << 20
STORE_BYTES = 200 * MIB
LARGE = "x" * (MIB // 2)
FILLERS = 40


@pytest.fixture
def single(tmp_path):
    settings = {"RAFTMQ_LOG_BYTES_MAX": str(MIB), "RAFTMQ_STORE_BYTES_MAX": str(STORE_BYTES)}
    with Cluster(tmp_path, nodes=1, shards=2, settings=settings) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_purge_frees_disk_and_tasks_are_finalized(single, app, client, start_worker, serializer):
    app.conf.update(task_serializer=serializer, accept_content=["json", "pickle"])
    app.conf.result_extended = True
    shop, node = Shop(app), single.nodes[0]
    first = shop.price.s(LARGE).set(argsrepr="")
    workflows = [chain(first.clone(), shop.double.s())(), chord([first.clone()], shop.total.s())()]
    fillers = [first.delay() for _ in range(FILLERS)]

    def used_mib():
        return (1 - node.metric("raftmq_store_free_ratio")) * STORE_BYTES / MIB

    eventually(lambda: used_mib() > FILLERS / 2, WAIT_S, "the backlog on disk")
    assert client.purge_queue("celery") == FILLERS + 2
    eventually(lambda: used_mib() < 6, WAIT_S, "free space")
    queue = {"vhost": client.address.vhost, "queue": "celery"}
    assert node.metric("raftmq_queue_unfinalized_tasks", **queue) == FILLERS + 2

    start_worker()
    eventually(lambda: all(each.ready() for each in fillers), WAIT_S, "final states")
    assert {each.state for each in fillers} == {"REVOKED"}
    assert all("purged by" in str(each.result) for each in fillers)
    if serializer == "json":  # a pickled workflow may not survive trimming
        eventually(lambda: all(each.ready() for each in workflows), WAIT_S, "the workflows")
        assert [each.state for each in workflows] == ["REVOKED", "FAILURE"]
    with pytest.raises(Refused, match="does not include the task's name and arguments"):
        retry_task(client, fillers[FILLERS // 2].id, Again(), "test")
