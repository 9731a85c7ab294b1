"""What a session core says on the wire, step by step."""

from __future__ import annotations

import pytest

from broker.client.core import ClientCore
from broker.client.queues.deliveries import Consumer, ConsumerCancelled, Delivery
from broker.client.queues.prefetch import ChannelWindow
from broker.client.session.calls import Call, PublishGroup
from broker.errors import AccessRefused, NotFound, PreconditionFailed, SessionExpired
from broker.protocol import (
    MEMORY_SHARD,
    AnyAnswer,
    AnyOperation,
    Cancel,
    Confirmed,
    Consume,
    Denied,
    Held,
    Publish,
    RefusedAnswer,
    Replied,
    Resync,
    SettleMessages,
    SetWindow,
    Welcome,
)
from broker.protocol import Delivery as DeliveryAnswer
from broker.wire.commands import Outcome
from broker.wire.features import Feature
from broker.wire.tasks import RecordRun


class Scene:
    """A core in service at node a, and what it says."""

    def __init__(self) -> None:
        self.core = ClientCore(token=b"t")
        self.window = ChannelWindow()
        self.now_ms = 0
        self.core.hello()
        self.welcome()

    def welcome(self, node: str = "a", boot: int = 1) -> None:
        self.core.receive([Welcome(7, b"t", 1, node, boot, 5000, 1000, [])])

    def said(self, *answers: AnyAnswer) -> list[AnyOperation]:
        self.core.receive(list(answers))
        self.core.finish_turn()
        return self.core.take(self.now_ms)

    def publish(self, payload: bytes = b"x", group: PublishGroup | None = None) -> Call:
        call = Call(group)
        self.core.publish(call, "", "q", False, 0, None, payload)
        return call

    def consumer(self, id: int = 1, shard: int = 3) -> Consumer:
        consumer = Consumer(id, "q", None, "", self.window)
        self.core.consuming.consume(Call(), consumer)
        (consume,) = self.said()
        assert isinstance(consume, Consume)
        assert self.said(Replied(consume.seq, (shard, 9))) == []
        return consumer

    def deliver(
        self, id: int, *, term: int = 1, count: int = 1, shard: int = 3, token: int = 0
    ) -> DeliveryAnswer:
        return DeliveryAnswer(shard, term, 1, 9, id, count, "", "q", 0, b"x", token or id)

    def hand(self) -> list[Delivery]:
        found = [event for event in self.core.consuming.events.queue if isinstance(event, Delivery)]
        self.core.consuming.events.queue.clear()
        return found

    def got(self) -> list[int]:
        """The messages that the application gets, in that order."""
        return [delivery.message.id for delivery in self.hand()]


@pytest.fixture
def scene() -> Scene:
    return Scene()


def test_the_floor_is_the_lowest_that_is_not_answered(scene: Scene) -> None:
    calls = [scene.publish() for _ in range(3)]
    assert [op.seq for op in scene.said() if isinstance(op, Publish)] == [1, 2, 3]
    scene.said(Confirmed((2,)))
    assert (scene.core.floor, [call.done for call in calls]) == (1, [False, True, False])
    scene.said(Confirmed((1, 3)))
    assert scene.core.floor == 4


def test_an_operation_is_repeated_after_two_seconds_until_it_is_answered(scene: Scene) -> None:
    scene.publish()
    first = scene.said()
    scene.now_ms = 1_999
    assert scene.said() == []
    scene.now_ms = 2_000
    assert scene.said() == first
    scene.now_ms = 4_000
    assert scene.said() == first
    scene.said(Confirmed((1,)))
    scene.now_ms = 9_000
    assert scene.said() == []


def test_a_new_link_repeats_everything_in_order_then_names_what_is_held(scene: Scene) -> None:
    scene.consumer()
    scene.said(scene.deliver(50))
    scene.publish()
    scene.said()
    scene.core.link_lost()
    scene.publish()
    assert scene.said() == []
    assert scene.core.hello().session == 7
    scene.welcome("b")
    publishes = scene.said()
    assert [type(op) for op in publishes] == [Publish, Publish, Held]
    assert publishes[-1] == Held(4, 3, ((9, 50),), (1,))


def test_deliveries_of_a_former_term_are_void(scene: Scene) -> None:
    scene.consumer()
    assert scene.said(Resync(3, 5)) == [Held(2, 3, (), (1,))]
    scene.said(scene.deliver(50, term=4))
    assert scene.hand() == []
    scene.said(scene.deliver(50, term=5), Confirmed((2,)))
    assert scene.got() == [50]
    assert scene.said(Resync(3, 4)) == []


def test_a_leader_that_was_replaced_has_nothing_sent_again(scene: Scene) -> None:
    scene.publish()
    first = scene.said()
    assert scene.said(Resync(3, 5)) == first
    assert scene.said(Resync(3, 4)) == []
    assert scene.said(Resync(3, 5)) == first


def test_what_a_former_leader_delivered_in_vain_comes_before_what_the_new_one_delivers(
    scene: Scene,
) -> None:
    scene.consumer()
    scene.said(scene.deliver(50))
    scene.core.consuming.settle(scene.hand(), Outcome.ACK)
    # 51 and 52 are lost; the settlement makes room, so 53 is there before anybody misses them.
    assert [type(op) for op in scene.said(Resync(3, 2))] == [SettleMessages, Held]
    assert scene.said(scene.deliver(53, term=2), Confirmed((2,))) == []
    assert scene.got() == []
    lost = (scene.deliver(51, term=2), scene.deliver(52, term=2))
    scene.said(*lost, Confirmed((3,)), scene.deliver(54, term=2))
    assert scene.got() == [51, 52, 53, 54]


def test_what_was_lost_with_a_link_comes_before_what_the_new_node_brings(scene: Scene) -> None:
    scene.consumer()
    scene.core.link_lost()
    scene.core.hello()
    welcome = Welcome(7, b"t", 2, "b", 1, 5000, 1000, [])
    assert scene.said(welcome, scene.deliver(52)) == [Held(2, 3, ((9, 52),), (1,))]
    assert scene.said(scene.deliver(53)) == []
    assert scene.got() == []
    scene.said(scene.deliver(51), Confirmed((2,)))
    assert scene.got() == [51, 52, 53]


def test_a_gap_that_follows_another_is_asked_about_by_itself(scene: Scene) -> None:
    scene.consumer()
    assert scene.said(Resync(3, 2)) == [Held(2, 3, (), (1,))]
    said = scene.said(scene.deliver(52, term=2), Resync(3, 2), Confirmed((2,)))
    assert said == [Held(3, 3, ((9, 52),), (1,))]
    assert scene.got() == []
    scene.said(scene.deliver(51, term=2), Confirmed((3,)))
    assert scene.got() == [51, 52]


def test_a_new_term_shows_a_gap_before_anybody_tells_of_it(scene: Scene) -> None:
    scene.consumer()
    scene.said(scene.deliver(50))
    assert scene.said(scene.deliver(52, term=2)) == [Held(2, 3, ((9, 50), (9, 52)), (1,))]
    scene.said(scene.deliver(51, term=2), Confirmed((2,)))
    assert scene.got() == [50, 51, 52]


def test_a_delivery_without_the_reply_to_its_consume_shows_a_gap(scene: Scene) -> None:
    scene.core.consuming.consume(Call(), Consumer(1, "q", None, "", scene.window))
    scene.said()
    assert scene.said(scene.deliver(52)) == [Held(2, 3, ((9, 52),))]
    scene.said(scene.deliver(51), Confirmed((2,)))
    assert scene.got() == [51, 52]


def test_what_waits_behind_a_gap_goes_back_when_its_consumer_ends(scene: Scene) -> None:
    """What is missing before it goes back too, and both come in order to whoever is next."""
    consumer = scene.consumer()
    scene.said(Resync(3, 2))
    scene.said(scene.deliver(52, term=2))
    scene.core.consuming.cancel(Call(), consumer)
    assert scene.said() == [Cancel(3, 3, 1)]
    said = scene.said(Confirmed((3,)))
    assert said == [SettleMessages(4, 3, 9, Outcome.RELEASE, (52,))]
    said = scene.said(scene.deliver(51, term=2), Confirmed((2,)))
    assert said == [SettleMessages(5, 3, 9, Outcome.RELEASE, (51,))]
    assert scene.got() == []
    scene.said(Confirmed((4, 5)))
    assert (scene.window.unsettled, scene.core.unanswered) == (0, 0)


def test_what_is_in_hand_or_settled_is_not_delivered_again(scene: Scene) -> None:
    scene.consumer()
    scene.said(scene.deliver(50), scene.deliver(50))
    (delivery,) = scene.hand()
    scene.core.consuming.settle((delivery,), Outcome.ACK)
    assert scene.said(scene.deliver(50)) == [SettleMessages(2, 3, 9, Outcome.ACK, (50,))]
    assert scene.hand() == []


def test_a_requeued_message_comes_again_before_its_confirm(scene: Scene) -> None:
    scene.consumer()
    scene.said(scene.deliver(50))
    scene.core.consuming.settle(scene.hand(), Outcome.REQUEUE)
    scene.said()
    scene.said(scene.deliver(50, count=1), scene.deliver(50, count=2), Confirmed((2,)))
    assert [delivery.count for delivery in scene.hand()] == [2]


def test_a_released_message_that_comes_again_is_asked_about(scene: Scene) -> None:
    scene.consumer()
    scene.core.consuming.set_prefetch(scene.window, 1)
    scene.said()
    said = scene.said(scene.deliver(50), scene.deliver(51))
    assert [type(op) for op in said] == [SettleMessages]
    release = said[0]
    assert isinstance(release, SettleMessages)
    assert (release.outcome, release.ids) == (Outcome.RELEASE, (51,))
    assert scene.got() == [50]
    scene.core.consuming.set_prefetch(scene.window, 3)
    scene.said()
    # 51 may be ours again. What follows it waits until that is known.
    assert scene.said(scene.deliver(51, token=60), scene.deliver(52, token=60)) == []
    said = scene.said(Confirmed((release.seq,)))
    (held,) = [op for op in said if isinstance(op, Held)]
    assert held.held == ((9, 50), (9, 52))
    assert scene.got() == []
    scene.said(scene.deliver(51, token=60), Confirmed((held.seq,)))
    assert scene.got() == [51, 52]


def test_a_message_for_nobody_goes_back(scene: Scene) -> None:
    assert scene.said(scene.deliver(50)) == [SettleMessages(1, 3, 9, Outcome.RELEASE, (50,))]


def test_settlements_of_a_turn_go_together_by_outcome(scene: Scene) -> None:
    scene.consumer()
    scene.said(*(scene.deliver(id) for id in (1, 2, 3, 4)))
    one, two, three, four = scene.hand()
    scene.core.consuming.settle((one,), Outcome.ACK)
    scene.core.consuming.settle((two,), Outcome.DROP)
    scene.core.consuming.settle((three, one), Outcome.ACK)
    assert scene.said() == [
        SettleMessages(2, 3, 9, Outcome.ACK, (1, 3)),
        SettleMessages(3, 3, 9, Outcome.DROP, (2,)),
    ]
    assert four.checkouts.held == {4: four}


def test_a_newer_window_replaces_an_older_one(scene: Scene) -> None:
    scene.consumer()
    scene.core.consuming.set_prefetch(scene.window, 5)
    assert scene.said() == [SetWindow(2, 3, 1, 5)]
    scene.core.consuming.set_prefetch(scene.window, 6)
    assert scene.said() == [SetWindow(3, 3, 1, 6)]
    scene.now_ms = 2_000
    assert scene.said() == [SetWindow(3, 3, 1, 6)]
    assert scene.core.floor == 3


def test_a_cancel_waits_for_the_consume(scene: Scene) -> None:
    consumer = Consumer(1, "q", None, "", scene.window)
    scene.core.consuming.consume(Call(), consumer)
    cancelled = Call()
    scene.core.consuming.cancel(cancelled, consumer)
    assert [type(op) for op in scene.said()] == [Consume]
    assert scene.said(Replied(1, (3, 9))) == [Cancel(2, 3, 1)]
    scene.said(Confirmed((2,)))
    assert cancelled.done
    assert scene.core.consuming.consumers == {}


def test_another_node_has_none_of_the_memory_queues_content(scene: Scene) -> None:
    consumer = scene.consumer(shard=MEMORY_SHARD)
    scene.said(scene.deliver(50, term=99, shard=MEMORY_SHARD))
    (delivery,) = scene.hand()
    scene.core.link_lost()
    scene.core.hello()
    scene.welcome("b")
    (consume,) = scene.said()
    assert isinstance(consume, Consume)
    assert consume.consumer == consumer.id
    (held,) = scene.said(Replied(consume.seq, (MEMORY_SHARD, 9)))
    assert isinstance(held, Held)
    scene.said(scene.deliver(50, term=1, shard=MEMORY_SHARD), Confirmed((held.seq,)))
    (again,) = scene.hand()
    scene.core.consuming.settle((delivery,), Outcome.ACK)
    assert scene.said() == []
    scene.core.consuming.settle((again,), Outcome.ACK)
    assert [type(op) for op in scene.said()] == [SettleMessages]
    assert scene.window.unsettled == 0


def test_what_waits_behind_a_gap_is_not_lost_with_its_memory_queue(scene: Scene) -> None:
    """There is no other copy of it."""
    scene.consumer(shard=MEMORY_SHARD)
    scene.said(Resync(MEMORY_SHARD, 1))
    scene.said(scene.deliver(50, shard=MEMORY_SHARD))
    assert scene.got() == []
    scene.core.link_lost()
    scene.core.hello()
    scene.welcome("b")
    assert scene.got() == [50]


def test_a_memory_queue_that_is_gone_cancels_its_consumer(scene: Scene) -> None:
    consumer = scene.consumer(shard=MEMORY_SHARD)
    scene.core.link_lost()
    scene.welcome("a", boot=2)
    (consume,) = scene.said()
    assert isinstance(consume, Consume)
    scene.said(RefusedAnswer(consume.seq, 404, "gone"))
    assert list(scene.core.consuming.events.queue) == [ConsumerCancelled(consumer)]


def test_the_same_node_still_has_them(scene: Scene) -> None:
    scene.consumer(shard=MEMORY_SHARD)
    scene.core.link_lost()
    scene.welcome()
    assert scene.said() == [Held(2, MEMORY_SHARD, (), (1,))]


def test_a_withdrawn_publish_is_not_repeated_and_holds_up_nothing(scene: Scene) -> None:
    group = PublishGroup()
    call = scene.publish(group=group)
    scene.said()
    scene.core.withdraw(call)
    scene.now_ms = 5_000
    assert scene.said() == []
    assert (scene.core.floor, group.under_way, group.bytes_under_way) == (2, 0, 0)


def test_closing_a_channel_cancels_and_requeues(scene: Scene) -> None:
    scene.consumer()
    scene.said(scene.deliver(50))
    scene.core.consuming.close_channel(Call(), scene.window)
    assert scene.said() == [Cancel(2, 3, 1), SettleMessages(3, 3, 9, Outcome.REQUEUE, (50,))]
    assert scene.said(scene.deliver(51)) == [SettleMessages(4, 3, 9, Outcome.RELEASE, (51,))]


def test_a_refusal_is_the_calls_own(scene: Scene) -> None:
    call = scene.publish()
    scene.said()
    scene.said(RefusedAnswer(1, 404, "no such exchange"))
    assert isinstance(call.error, NotFound)
    assert scene.core.error is None


@pytest.mark.parametrize(("code", "kind"), [(320, SessionExpired), (403, AccessRefused)])
def test_a_denial_fails_everything(scene: Scene, code: int, kind: type[Exception]) -> None:
    call = scene.publish()
    scene.said(Denied(code, "no"))
    assert isinstance(scene.core.error, kind)
    assert isinstance(call.error, kind)


def test_a_denial_of_the_link_only_asks_for_another(scene: Scene) -> None:
    scene.said(Denied(503, "say Hello first"))
    assert scene.core.error is None
    assert scene.core.denied is not None


def test_large_payloads_have_frames_of_their_own(scene: Scene) -> None:
    for _ in range(3):
        scene.publish(bytes(600_000))
    scene.core.finish_turn()
    frames = []
    while taken := scene.core.take(0):
        frames.append(len(taken))
    assert frames == [1, 1, 1]


def test_operation_fails_if_the_session_moves_to_a_node_that_cannot_decode_it() -> None:
    scene, call = Scene(), Call()

    def welcome(node: str, feature: int) -> Welcome:
        return Welcome(7, b"t", 1, node, 1, 5000, 1000, [], feature=feature)

    scene.said(welcome("new", Feature.RECORDED_RUNS))
    scene.core.sender.send(lambda seq: RecordRun(seq, "q", b""), call=call)
    scene.publish()
    assert list(map(type, scene.said())) == [RecordRun, Publish]
    assert list(map(type, scene.said(welcome("old", Feature.KEYS)))) == [Publish]
    assert isinstance(call.error, PreconditionFailed) and scene.core.error is None
