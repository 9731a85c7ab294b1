"""Tests that many parked messages do not slow down the queries of a queue."""

from broker.services.queues.machine import QueueMachine
from broker.wire.commands import QueueCreate
from broker.wire.queues import MessageState, Reason
from tests.broker.services.queues.machines import machine
from tests.support.traced import events_of


def lines_of_queries(count: int) -> int:
    shard = machine()
    shard.apply(1, 0, [QueueCreate(1, 0, None)])
    for id in range(count, 0, -1):
        next(shard[QueueMachine].view.all_queues()).park(id, 0, 1, Reason.REJECTED)
    shard.restore(shard.snapshot())

    def query() -> None:
        assert list(shard.ids_between(2, 4)) == [2, 3, 4] and shard.count_between(2, 7) == 6
        page, cursor = shard[QueueMachine].view.browse(1, MessageState.PARKED, (5,), 2)
        assert [each.id for each in page] == [6, 7] and cursor == (7,)

    return events_of(query)["line"]


def test_range_or_page_of_parked_messages_does_not_scan_them() -> None:
    assert lines_of_queries(20) == lines_of_queries(1000)
