"""Tests of start marks, with a real shard behind a network that the test controls."""

from types import SimpleNamespace

import pytest

from broker.client.queues.channel import Channel
from broker.client.queues.read_ahead import WAIT_MS_MAX
from broker.client.queues.start_marks import StartMark
from broker.client.session.sender import REPEAT_MS
from broker.errors import Code
from broker.protocol import RefusedAnswer
from broker.wire import commands as cmd
from broker.wire import effects as fx
from broker.wire.features import Release
from broker.wire.queues import Ending
from tests.broker.client.model import SESSION, Broker


class Marking(Broker):
    """A consumer with a prefetch limit of two, which has received the first two of its messages."""

    def __init__(self, level=Release.V0_6) -> None:
        super().__init__(1, 2)
        self.shard = self.shards[0]
        self.shard.machine.features = level
        for _ in range(2):
            self.publish(0)
        self.consume(0)
        self.settle_down()
        self.deliveries, self.answers = self.hands[:], 0

    def mark(self, number: int, *, is_claimed: bool = True) -> StartMark:
        def count() -> None:
            self.answers += 1

        mark = StartMark(self.deliveries[number], count)
        if mark.delivery in self.hands:
            self.hands.remove(mark.delivery)
        assert not is_claimed or mark.claim()
        self.core.consuming.marks.request(mark)
        return mark

    def wait(self, duration_ms: int) -> None:
        self.now_ms += duration_ms
        self.turn()

    def apply(self, *commands) -> list:
        self.shard.index += 1
        return self.shard.machine.apply(self.shard.index, self.shard.index, list(commands))

    def lose_session(self) -> list[int]:
        """End the session, and return the `Ending` with which its messages go to the next one."""
        self.apply(cmd.SessionDown(SESSION))
        effects = self.apply(cmd.Subscribe(SESSION + 1, 1, 1, 1, self.uid(0), 10))
        return [each.ending for each in effects if isinstance(each, fx.Deliver)]


@pytest.mark.parametrize("level", [Release.V0_5, Release.V0_6])
def test_marked_task_is_lost_with_its_session_and_a_prefetched_one_is_requeued(level):
    broker = Marking(level)
    mark = broker.mark(0)
    broker.turn()
    assert (mark.is_committed, broker.answers) == (None, 0)
    broker.settle_down()
    assert (mark.is_committed, broker.answers) == (True, 1)
    broker.wait(10 * WAIT_MS_MAX)
    broker.settle_down()
    assert broker.lose_session() == [Ending.LOST, 0]


def test_mark_frees_a_prefetch_slot():
    broker = Marking()
    broker.publish(0)
    broker.mark(0)
    broker.settle_down()
    assert [each.payload for each in broker.hands] == [b"1", b"2"]


def test_mark_that_arrives_after_its_session_has_ended_is_rejected():
    broker = Marking()
    mark = broker.mark(0)
    assert broker.lose_session() == [0, 0]
    broker.settle_down()
    assert mark.is_committed is False


def test_refused_mark_is_rejected():
    broker = Marking()
    mark = broker.mark(0)
    broker.turn()
    broker.core.receive([RefusedAnswer(broker.shard.to[-1].seq, Code.RESOURCE_EXHAUSTED, "full")])
    assert (mark.is_committed, broker.answers) == (False, 1)


@pytest.mark.parametrize("session", [0, SESSION + 1])
def test_task_of_a_deleted_queue_may_start(session):
    broker = Marking()
    broker.apply(cmd.QueueDrop(session, 1, 1, broker.uid(0)))
    mark = broker.mark(0)
    broker.settle_down()
    assert mark.is_committed


def test_unclaimed_mark_expires():
    broker = Marking()
    kept, spare = broker.mark(0, is_claimed=False), broker.mark(1, is_claimed=False)
    broker.settle_down()
    assert broker.core.due_ms() == broker.now_ms + WAIT_MS_MAX
    broker.wait(WAIT_MS_MAX - 1)
    assert kept.claim()
    broker.wait(1)
    assert not spare.claim()
    broker.settle_down()
    assert broker.lose_session() == [Ending.LOST, 0]


def test_resent_expiry_does_not_undo_the_next_mark():
    broker = Marking()
    broker.mark(0, is_claimed=False)
    broker.settle_down()
    broker.wait(WAIT_MS_MAX)
    broker.lose_commands(0)
    mark = broker.mark(0)
    broker.turn()
    assert not broker.shard.to
    broker.wait(REPEAT_MS)
    broker.settle_down()
    assert mark.is_committed
    assert broker.lose_session() == [Ending.LOST, 0]


@pytest.mark.parametrize("outcome", [cmd.Outcome.MARK, cmd.Outcome.UNMARK])
def test_shard_refuses_marks_until_the_upgrade_is_finalized(outcome):
    broker = Marking(Release.V0_5)
    ids = (broker.deliveries[0].message.id,)
    (effect,) = broker.apply(cmd.Settle(SESSION, 99, 1, broker.uid(0), outcome, ids))
    assert effect.code == Code.INVALID_ARGUMENT


def returned_ending(broker: Marking) -> list[int]:
    """Let both messages come back after their release, and then end the session."""
    broker.requeued.update(each.payload for each in broker.deliveries)
    broker.settle_down()
    assert sorted(each.payload for each in broker.hands) == [b"0", b"1"]
    return broker.lose_session()


def test_mark_that_waits_for_an_expiry_ends_with_its_delivery():
    broker = Marking()
    broker.mark(0, is_claimed=False)
    broker.settle_down()
    broker.wait(WAIT_MS_MAX)
    broker.core.consuming.end(broker.mark(0).delivery, cmd.Outcome.RELEASE)
    assert returned_ending(broker) == [0, 0]


def test_release_does_not_overtake_its_mark_in_a_batch():
    broker = Marking()
    first = broker.mark(0)
    broker.settle_down()
    broker.core.consuming.end(first.delivery, cmd.Outcome.RELEASE)
    broker.core.consuming.end(broker.mark(1).delivery, cmd.Outcome.RELEASE)
    assert returned_ending(broker) == [0, 0]


def test_finished_task_takes_no_slot_when_running_ones_begin_to_count():
    broker = Marking()
    consuming = broker.core.consuming
    channel = SimpleNamespace(
        _consuming=consuming, _io=SimpleNamespace(submit_later=lambda act, *args: act(*args))
    )
    finished, _ = broker.mark(0), broker.mark(1)
    broker.settle_down()
    Channel._free_slot(channel, finished.delivery)
    consuming.handover.count_begun(broker.window, True)
    broker.publish(0)
    broker.publish(0)
    broker.settle_down()
    assert [each.payload for each in broker.hands] == [b"2"]
