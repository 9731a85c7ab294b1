"""Step-by-step tests of the operations that `ClientCore` sends."""

import pytest

from broker.client.core import ClientCore
from broker.client.queues.deliveries import (
    AUTO_ACK_DELAY_MS,
    COMPLETION_DELAY_MS,
    Consumer,
    ConsumerCancelled,
    Delivery,
)
from broker.client.queues.events import AUTO_ACK_BATCH
from broker.client.queues.prefetch import ChannelWindow
from broker.client.session.calls import Call, PublishGroup
from broker.errors import AccessRefused, NotFound, PreconditionFailed, SessionExpired
from broker.protocol import (
    MEMORY_SHARD,
    AnyAnswer,
    AnyOperation,
    AttachSession,
    Beat,
    Cancel,
    Confirmed,
    Consume,
    CreditConsumer,
    Denied,
    MessageDelivery,
    Publish,
    RefusedAnswer,
    Replied,
    Resync,
    SettleMessages,
    Welcome,
)
from broker.wire.commands import Outcome
from broker.wire.features import Release
from broker.wire.live_tasks import ScanChords


class CoreHarness:
    """A harness for a `ClientCore` that is connected to node a."""

    def __init__(self) -> None:
        self.now_ms = 0
        self.core = ClientCore(token=b"t", lease_clock=lambda: self.now_ms)
        self.window = ChannelWindow()
        self.core.hello()
        self.welcome()

    def welcome(self, node: str = "a", boot: int = 1) -> None:
        self.core.receive([Welcome(7, b"t", 1, node, boot, 5000, 1000, [])])

    def exchange(self, *answers: AnyAnswer) -> list[AnyOperation]:
        self.core.receive(list(answers))
        self.core.finish_turn()
        return self.core.take(self.now_ms)

    def publish(self, payload: bytes = b"x", group: PublishGroup | None = None) -> Call:
        call = Call(group)
        self.core.publish(call, "", "q", False, 0, None, payload)
        return call

    def consumer(self, id: int = 1, shard: int = 3, no_ack: bool = False) -> Consumer:
        consumer = Consumer(id, "q", None, "", self.window, no_ack)
        self.core.consuming.consume(Call(), consumer)
        (consume,) = self.exchange()
        assert isinstance(consume, Consume)
        assert self.exchange(Replied(consume.seq, (shard, 9))) == []
        return consumer

    def deliver(
        self, id: int, *, term: int = 1, count: int = 1, shard: int = 3, token: int = 0
    ) -> MessageDelivery:
        return MessageDelivery(shard, term, 1, 9, id, count, "", "q", 0, b"x", token or id)

    def take_deliveries(self) -> list[Delivery]:
        found = [event for event in self.core.consuming.events.queue if isinstance(event, Delivery)]
        self.core.consuming.events.queue.clear()
        return found

    def got(self) -> list[int]:
        """Return the IDs of the messages delivered to the application, in order."""
        return [delivery.message.id for delivery in self.take_deliveries()]


@pytest.fixture
def scene() -> CoreHarness:
    return CoreHarness()


def test_floor_is_lowest_unanswered_sequence_number(scene: CoreHarness) -> None:
    calls = [scene.publish() for _ in range(3)]
    assert [op.seq for op in scene.exchange() if isinstance(op, Publish)] == [1, 2, 3]
    scene.exchange(Confirmed((2,)))
    assert (scene.core.floor, [call.done for call in calls]) == (1, [False, True, False])
    scene.exchange(Confirmed((1, 3)))
    assert scene.core.floor == 4


def test_operation_is_resent_every_two_seconds_until_answered(scene: CoreHarness) -> None:
    scene.publish()
    first = scene.exchange()
    scene.now_ms = 1_999
    assert scene.exchange() == []
    scene.now_ms = 2_000
    assert scene.exchange() == first
    scene.now_ms = 4_000
    assert scene.exchange() == first
    scene.exchange(Confirmed((1,)))
    scene.now_ms = 9_000
    assert scene.exchange() == []


def test_reconnect_resends_operations_before_reporting_held_messages(scene: CoreHarness) -> None:
    scene.consumer()
    scene.exchange(scene.deliver(50))
    scene.publish()
    scene.exchange()
    scene.core.link_lost()
    scene.publish()
    assert scene.exchange() == []
    assert scene.core.hello().session == 7
    scene.welcome("b")
    publishes = scene.exchange()
    assert [type(op) for op in publishes] == [Publish, Publish, AttachSession]
    assert publishes[-1] == AttachSession(4, 3, ((9, 50),), (1,))


def test_deliveries_from_former_term_are_ignored(scene: CoreHarness) -> None:
    scene.consumer()
    assert scene.exchange(Resync(3, 5)) == [AttachSession(2, 3, (), (1,))]
    scene.exchange(scene.deliver(50, term=4))
    assert scene.take_deliveries() == []
    scene.exchange(scene.deliver(50, term=5), Confirmed((2,)))
    assert scene.got() == [50]
    assert scene.exchange(Resync(3, 4)) == []


def test_resync_from_former_leader_resends_nothing(scene: CoreHarness) -> None:
    scene.publish()
    first = scene.exchange()
    assert scene.exchange(Resync(3, 5)) == first
    assert scene.exchange(Resync(3, 4)) == []
    assert scene.exchange(Resync(3, 5)) == first


def test_deliveries_lost_in_failover_precede_new_ones(
    scene: CoreHarness,
) -> None:
    scene.consumer()
    scene.exchange(scene.deliver(50))
    scene.core.consuming.settle(scene.take_deliveries(), Outcome.ACK)
    # 51 and 52 are lost. The settlement frees a slot, so 53 arrives before they are resent.
    assert [type(op) for op in scene.exchange(Resync(3, 2))] == [SettleMessages, AttachSession]
    assert scene.exchange(scene.deliver(53, term=2), Confirmed((2,))) == []
    assert scene.got() == []
    lost = (scene.deliver(51, term=2), scene.deliver(52, term=2))
    scene.exchange(*lost, Confirmed((3,)), scene.deliver(54, term=2))
    assert scene.got() == [51, 52, 53, 54]


def test_deliveries_lost_in_reconnect_precede_new_ones(scene: CoreHarness) -> None:
    scene.consumer()
    scene.core.link_lost()
    scene.core.hello()
    welcome = Welcome(7, b"t", 2, "b", 1, 5000, 1000, [])
    assert scene.exchange(welcome, scene.deliver(52)) == [AttachSession(2, 3, ((9, 52),), (1,))]
    assert scene.exchange(scene.deliver(53)) == []
    assert scene.got() == []
    scene.exchange(scene.deliver(51), Confirmed((2,)))
    assert scene.got() == [51, 52, 53]


def test_second_gap_in_deliveries_triggers_another_query(scene: CoreHarness) -> None:
    scene.consumer()
    assert scene.exchange(Resync(3, 2)) == [AttachSession(2, 3, (), (1,))]
    said = scene.exchange(scene.deliver(52, term=2), Resync(3, 2), Confirmed((2,)))
    assert said == [AttachSession(3, 3, ((9, 52),), (1,))]
    assert scene.got() == []
    scene.exchange(scene.deliver(51, term=2), Confirmed((3,)))
    assert scene.got() == [51, 52]


def test_gap_stays_open_while_the_leader_resends_in_parts(scene: CoreHarness) -> None:
    scene.consumer()
    assert scene.exchange(Resync(3, 2)) == [AttachSession(2, 3, (), (1,))]
    first = (scene.deliver(53, term=2), scene.deliver(51, term=2))
    assert scene.exchange(*first, Replied(2, "incomplete"), Confirmed((2,))) == []
    assert scene.got() == []
    assert scene.exchange(Resync(3, 2)) == [AttachSession(3, 3, ((9, 53), (9, 51)), (1,))]
    scene.exchange(scene.deliver(52, term=2), Confirmed((3,)))
    assert scene.got() == [51, 52, 53]


def test_delivery_in_new_term_reveals_gap_before_resync(scene: CoreHarness) -> None:
    scene.consumer()
    scene.exchange(scene.deliver(50))
    assert scene.exchange(scene.deliver(52, term=2)) == [
        AttachSession(2, 3, ((9, 50), (9, 52)), (1,))
    ]
    scene.exchange(scene.deliver(51, term=2), Confirmed((2,)))
    assert scene.got() == [50, 51, 52]


@pytest.mark.parametrize(("shard", "has_gap"), [(3, True), (MEMORY_SHARD, False)])
def test_first_delivery_after_resync_of_another_shard_may_follow_gap(
    scene: CoreHarness, shard: int, has_gap: bool
) -> None:
    """A replicated shard may have a new leader. Memory queues have no elections."""
    scene.consumer(shard=shard)
    assert scene.exchange(Resync(0, 1)) == []
    sent = scene.exchange(scene.deliver(52, shard=shard))
    assert sent == ([AttachSession(2, shard, ((9, 52),), (1,))] if has_gap else [])
    assert scene.got() == ([] if has_gap else [52])


def test_delivery_before_consume_reply_reveals_gap(scene: CoreHarness) -> None:
    scene.core.consuming.consume(Call(), Consumer(1, "q", None, "", scene.window))
    scene.exchange()
    assert scene.exchange(scene.deliver(52)) == [AttachSession(2, 3, ((9, 52),))]
    scene.exchange(scene.deliver(51), Confirmed((2,)))
    assert scene.got() == [51, 52]


def test_deliveries_waiting_for_missing_message_are_released_on_cancel(scene: CoreHarness) -> None:
    """The missing message is released too, so the next consumer receives both in order."""
    consumer = scene.consumer()
    scene.exchange(Resync(3, 2))
    scene.exchange(scene.deliver(52, term=2))
    scene.core.consuming.cancel(Call(), consumer)
    assert scene.exchange() == [Cancel(3, 3, 1)]
    said = scene.exchange(Confirmed((3,)))
    assert said == [SettleMessages(4, 3, 9, Outcome.RELEASE, (52,))]
    said = scene.exchange(scene.deliver(51, term=2), Confirmed((2,)))
    assert said == [SettleMessages(5, 3, 9, Outcome.RELEASE, (51,))]
    assert scene.got() == []
    scene.exchange(Confirmed((4, 5)))
    assert (scene.window.unsettled, scene.core.unanswered) == (0, 0)


def test_held_or_settled_message_is_not_delivered_twice(scene: CoreHarness) -> None:
    scene.consumer()
    scene.exchange(scene.deliver(50), scene.deliver(50))
    (delivery,) = scene.take_deliveries()
    scene.core.consuming.settle((delivery,), Outcome.ACK)
    assert scene.exchange(scene.deliver(50)) == [SettleMessages(2, 3, 9, Outcome.ACK, (50,))]
    assert scene.take_deliveries() == []


def test_message_can_be_redelivered_before_its_requeue_is_confirmed(scene: CoreHarness) -> None:
    scene.consumer()
    scene.exchange(scene.deliver(50))
    scene.core.consuming.settle(scene.take_deliveries(), Outcome.REQUEUE)
    scene.exchange()
    scene.exchange(scene.deliver(50, count=1), scene.deliver(50, count=2), Confirmed((2,)))
    assert [delivery.count for delivery in scene.take_deliveries()] == [2]


def test_redelivery_of_released_message_makes_client_report_held_messages(
    scene: CoreHarness,
) -> None:
    scene.consumer()
    scene.core.consuming.set_prefetch(scene.window, 1)
    scene.exchange()
    said = scene.exchange(scene.deliver(50), scene.deliver(51))
    assert [type(op) for op in said] == [SettleMessages]
    release = said[0]
    assert isinstance(release, SettleMessages)
    assert (release.outcome, release.ids) == (Outcome.RELEASE, (51,))
    assert scene.got() == [50]
    scene.core.consuming.set_prefetch(scene.window, 3)
    scene.exchange()
    # 51 may be assigned to this session again. Later messages wait until that is clear.
    assert scene.exchange(scene.deliver(51, token=60), scene.deliver(52, token=60)) == []
    said = scene.exchange(Confirmed((release.seq,)))
    (held,) = [op for op in said if isinstance(op, AttachSession)]
    assert held.held == ((9, 50), (9, 52))
    assert scene.got() == []
    scene.exchange(scene.deliver(51, token=60), Confirmed((held.seq,)))
    assert scene.got() == [51, 52]


def test_declined_message_can_return_without_suspending_deliveries(scene: CoreHarness) -> None:
    scene.consumer()
    scene.exchange(scene.deliver(50, token=59))
    (delivery,) = scene.take_deliveries()
    scene.core.consuming.decline(delivery, "new", 1, 0)
    (decline,) = scene.exchange(scene.deliver(50, token=59))  # a duplicate
    assert scene.got() == []
    assert scene.exchange(scene.deliver(50, token=60), scene.deliver(51, token=60)) == []
    assert scene.exchange(Confirmed((decline.seq,))) == []
    assert (scene.got(), scene.window.unsettled) == ([50, 51], 2)


def test_record_of_held_run_is_sent_only_with_its_hold(scene: CoreHarness) -> None:
    scene.consumer()
    scene.exchange(scene.deliver(50))
    (delivery,) = scene.take_deliveries()
    delivery.end = b"record"
    scene.core.consuming.hold(delivery, 0, has_begun=False)
    (hold,) = scene.exchange()
    scene.exchange(Confirmed((hold.seq,)), scene.deliver(50, token=60))
    scene.core.consuming.settle(scene.take_deliveries(), Outcome.RELEASE)
    (release,) = scene.exchange()
    assert (hold.end, release.ids, release.ends) == (b"record", (50,), ())


def test_message_without_consumer_is_released(scene: CoreHarness) -> None:
    assert scene.exchange(scene.deliver(50)) == [SettleMessages(1, 3, 9, Outcome.RELEASE, (50,))]


def test_settlements_are_batched_by_outcome(scene: CoreHarness) -> None:
    scene.consumer()
    scene.exchange(*(scene.deliver(id) for id in (1, 2, 3, 4)))
    one, two, three, four = scene.take_deliveries()
    scene.core.consuming.settle((one,), Outcome.ACK)
    scene.core.consuming.settle((two,), Outcome.DROP)
    scene.core.consuming.settle((three, one), Outcome.ACK)
    assert scene.exchange() == [
        SettleMessages(2, 3, 9, Outcome.ACK, (1, 3)),
        SettleMessages(3, 3, 9, Outcome.DROP, (2,)),
    ]
    assert four.checkouts.held == {4: four}


def test_newer_window_update_replaces_older_one(scene: CoreHarness) -> None:
    scene.consumer()
    scene.core.consuming.set_prefetch(scene.window, 5)
    assert scene.exchange() == [CreditConsumer(2, 3, 1, 5)]
    scene.core.consuming.set_prefetch(scene.window, 6)
    assert scene.exchange() == [CreditConsumer(3, 3, 1, 6)]
    scene.now_ms = 2_000
    assert scene.exchange() == [CreditConsumer(3, 3, 1, 6)]
    assert scene.core.floor == 3


def test_cancel_waits_for_consume_reply(scene: CoreHarness) -> None:
    consumer = Consumer(1, "q", None, "", scene.window)
    scene.core.consuming.consume(Call(), consumer)
    cancelled = Call()
    scene.core.consuming.cancel(cancelled, consumer)
    assert [type(op) for op in scene.exchange()] == [Consume]
    assert scene.exchange(Replied(1, (3, 9))) == [Cancel(2, 3, 1)]
    scene.exchange(Confirmed((2,)))
    assert cancelled.done
    assert scene.core.consuming.consumers == {}


def test_memory_queue_deliveries_do_not_carry_over_to_other_node(scene: CoreHarness) -> None:
    consumer = scene.consumer(shard=MEMORY_SHARD)
    scene.exchange(scene.deliver(50, term=99, shard=MEMORY_SHARD))
    (delivery,) = scene.take_deliveries()
    scene.core.link_lost()
    scene.core.hello()
    scene.welcome("b")
    (consume,) = scene.exchange()
    assert isinstance(consume, Consume)
    assert consume.consumer == consumer.id
    (held,) = scene.exchange(Replied(consume.seq, (MEMORY_SHARD, 9)))
    assert isinstance(held, AttachSession)
    scene.exchange(scene.deliver(50, term=1, shard=MEMORY_SHARD), Confirmed((held.seq,)))
    (again,) = scene.take_deliveries()
    scene.core.consuming.settle((delivery,), Outcome.ACK)
    assert scene.exchange() == []
    scene.core.consuming.settle((again,), Outcome.ACK)
    assert [type(op) for op in scene.exchange()] == [SettleMessages]
    assert scene.window.unsettled == 0


def test_deliveries_behind_gap_survive_loss_of_memory_queue(scene: CoreHarness) -> None:
    """The client holds the only remaining copy of these messages."""
    scene.consumer(shard=MEMORY_SHARD)
    scene.exchange(Resync(MEMORY_SHARD, 1))
    scene.exchange(scene.deliver(50, shard=MEMORY_SHARD))
    assert scene.got() == []
    scene.core.link_lost()
    scene.core.hello()
    scene.welcome("b")
    assert scene.got() == [50]


def test_missing_memory_queue_cancels_its_consumer(scene: CoreHarness) -> None:
    consumer = scene.consumer(shard=MEMORY_SHARD)
    scene.core.link_lost()
    scene.welcome("a", boot=2)
    (consume,) = scene.exchange()
    assert isinstance(consume, Consume)
    scene.exchange(RefusedAnswer(consume.seq, 404, "gone"))
    assert list(scene.core.consuming.events.queue) == [ConsumerCancelled(consumer)]


def test_memory_queue_consumer_survives_reconnect_to_same_node(scene: CoreHarness) -> None:
    scene.consumer(shard=MEMORY_SHARD)
    scene.core.link_lost()
    scene.welcome()
    assert scene.exchange() == [AttachSession(2, MEMORY_SHARD, (), (1,))]


def test_withdrawn_publish_is_not_resent_and_frees_its_slot(scene: CoreHarness) -> None:
    group = PublishGroup()
    call = scene.publish(group=group)
    scene.exchange()
    scene.core.withdraw(call)
    scene.now_ms = 5_000
    assert scene.exchange() == []
    assert (scene.core.floor, group.unconfirmed, group.unconfirmed_bytes) == (2, 0, 0)


def test_closing_channel_cancels_consumers_and_requeues(scene: CoreHarness) -> None:
    scene.consumer()
    scene.exchange(scene.deliver(50))
    scene.core.consuming.close_channel(Call(), scene.window)
    assert scene.exchange() == [Cancel(2, 3, 1), SettleMessages(3, 3, 9, Outcome.REQUEUE, (50,))]
    assert scene.exchange(scene.deliver(51)) == [SettleMessages(4, 3, 9, Outcome.RELEASE, (51,))]


def test_rejection_fails_only_its_call(scene: CoreHarness) -> None:
    call = scene.publish()
    scene.exchange()
    scene.exchange(RefusedAnswer(1, 404, "no such exchange"))
    assert isinstance(call.error, NotFound)
    assert scene.core.error is None


@pytest.mark.parametrize(("code", "kind"), [(320, SessionExpired), (403, AccessRefused)])
def test_denied_session_fails_all_calls(
    scene: CoreHarness, code: int, kind: type[Exception]
) -> None:
    call = scene.publish()
    scene.exchange(Denied(code, "no"))
    assert isinstance(scene.core.error, kind)
    assert isinstance(call.error, kind)


def test_temporary_denial_of_connection_does_not_fail_session(scene: CoreHarness) -> None:
    scene.exchange(Denied(503, "say Hello first"))
    assert scene.core.error is None
    assert scene.core.denied is not None


def test_large_payloads_get_separate_frames(scene: CoreHarness) -> None:
    for _ in range(3):
        scene.publish(bytes(600_000))
    scene.core.finish_turn()
    frames = []
    while taken := scene.core.take(0):
        frames.append(len(taken))
    assert frames == [1, 1, 1]


def test_operation_fails_after_move_to_node_that_cannot_decode_it() -> None:
    scene, call = CoreHarness(), Call()

    def welcome(node: str, feature: int) -> Welcome:
        return Welcome(7, b"t", 1, node, 1, 5000, 1000, [], feature=feature)

    scene.exchange(welcome("new", Release.V0_6))
    scene.core.sender.send(lambda seq: ScanChords(seq), call=call)
    scene.publish()
    assert list(map(type, scene.exchange())) == [ScanChords, Publish]
    assert list(map(type, scene.exchange(welcome("old", Release.V0_5)))) == [Publish]
    assert isinstance(call.error, PreconditionFailed) and scene.core.error is None


def acknowledge(harness: CoreHarness, ids: range, shard: int) -> list[AnyOperation]:
    """Deliver and acknowledge messages, and return the operations that are sent immediately."""
    harness.exchange(*(harness.deliver(id, shard=shard) for id in ids))
    harness.core.consuming.settle(harness.take_deliveries(), int(Outcome.ACK))
    return harness.exchange()


def test_automatic_acks_in_exclusive_queue_share_one_delayed_operation() -> None:
    harness = CoreHarness()
    harness.consumer(shard=MEMORY_SHARD, no_ack=True)
    for id in (1, 2):
        assert acknowledge(harness, range(id, id + 1), MEMORY_SHARD) == []
        assert harness.core.due_ms() == AUTO_ACK_DELAY_MS
        harness.now_ms += AUTO_ACK_DELAY_MS // 2
    (settle,) = harness.exchange()
    assert isinstance(settle, SettleMessages) and settle.ids == (1, 2)


@pytest.mark.parametrize(
    ("shard", "no_ack", "count"),
    [(3, True, 1), (MEMORY_SHARD, False, 1), (MEMORY_SHARD, True, AUTO_ACK_BATCH)],
    ids=["replicated queue", "manual ack", "full batch"],
)
def test_other_acks_are_not_delayed(shard: int, no_ack: bool, count: int) -> None:
    harness = CoreHarness()
    harness.consumer(shard=shard, no_ack=no_ack)
    assert len(acknowledge(harness, range(1, count + 1), shard)) == 1


def test_automatic_acks_are_not_delayed_while_the_node_is_draining() -> None:
    harness = CoreHarness()
    harness.consumer(shard=MEMORY_SHARD, no_ack=True)
    acknowledge(harness, range(1, 2), MEMORY_SHARD)
    assert len(harness.exchange(Beat(True, draining=True))) == 1
    assert len(acknowledge(harness, range(2, 3), MEMORY_SHARD)) == 1
    harness.exchange(Beat(True))
    assert acknowledge(harness, range(3, 4), MEMORY_SHARD) == []


def test_delayed_automatic_ack_does_not_hold_back_task_completion() -> None:
    harness = CoreHarness()
    harness.consumer(shard=MEMORY_SHARD, no_ack=True)
    acknowledge(harness, range(1, 2), MEMORY_SHARD)
    harness.exchange(harness.deliver(2, shard=MEMORY_SHARD))
    harness.core.consuming.end(*harness.take_deliveries())
    assert harness.exchange() == []
    harness.now_ms += COMPLETION_DELAY_MS
    assert len(harness.exchange()) == 2
