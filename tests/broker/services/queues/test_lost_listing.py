"""Tests of listing the lost tasks that wait in a queue for a worker to finalize them."""

from functools import partial

import pytest
from msgspec.structs import replace

from broker import protocol as p
from broker.client.queues.messages import Messages
from broker.services.queues.machine import QueueMachine
from broker.wire.commands import Outcome
from tests.broker.services.history.task_cluster import TaskCluster

LOST = 250  # more than two pages


@pytest.fixture(scope="module")
def queue():
    """Return an operator's session, and the IDs of the lost tasks among revoked and ready ones."""
    cluster = TaskCluster()
    worker, operator = cluster.worker(), cluster.worker(name="other", queues=())
    got = worker.get(LOST + 5)
    started, revoked = got[:LOST], got[-2:]
    worker.settle(started, Outcome.BEGUN)
    cluster.lose("n1", worker.identity)
    cluster.run_until(lambda: cluster.machine().workers.gone)
    cluster.run(20)  # until the followers learn of the commit
    for engine in cluster.engines.values():  # as an earlier release revoked a group's members
        machine = engine._cluster.shards[got[0].shard].machine[QueueMachine]
        (replica,) = machine.view.all_queues()
        assert replica.mark_revoked([each.id for each in revoked]) == (2, 0)
    return operator, [each.id for each in started]


def test_listing_has_each_lost_task_once_and_no_other(queue):
    operator, lost = queue
    assert [each.id for page in Messages._lost_pages(operator, "q") for each in page] == lost
    assert len(operator.call(partial(p.Browse, queue="q"))["messages"]) == 3


def test_node_that_ignores_the_option_yields_nothing(queue, monkeypatch):
    operator, _ = queue
    call = operator.call

    def call_earlier_node(build, timeout):
        return call(lambda seq: replace(build(seq), lost=False))

    monkeypatch.setattr(operator, "call", call_earlier_node)
    assert not list(Messages._lost_pages(operator, "q"))
