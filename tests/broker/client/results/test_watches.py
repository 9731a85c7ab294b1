"""Step-by-step tests that result watches miss no update, in any order of replies."""

from typing import Any

import pytest

from broker.client.result_watches import KEYS_PER_OPERATION, Watches
from broker.client.session.sender import Sender
from broker.errors import RaftMQError, ResourceExhausted
from broker.protocol import Stored, UnwatchResults, WatchResults


class Broker:
    """A harness for `Watches` that is also its listener and records the notifications."""

    def __init__(self) -> None:
        self.told_of: list[tuple[str, bytes]] = []
        self.errors: list[RaftMQError] = []
        self.sender = Sender()
        self.watches = Watches(self.sender)

    def turn(self) -> list[Any]:
        """Run one loop iteration and return the operations sent."""
        self.watches.finish_turn(True)
        return self.sender.take(0)

    def answer(self, op: WatchResults, value: Any) -> None:
        self.sender.resolve(op.seq, value)

    def add(self, *keys: str) -> WatchResults:
        self.watches.add(self, keys)
        (op,) = self.turn()
        assert isinstance(op, WatchResults) and op.keys == keys
        return op

    def on_value(self, key: str, value: bytes) -> None:
        self.told_of.append((key, value))

    def on_rejected(self, error: RaftMQError) -> None:
        self.errors.append(error)


@pytest.fixture
def broker() -> Broker:
    return Broker()


def test_older_value_is_ignored_if_newer_one_arrived_first(broker: Broker) -> None:
    op = broker.add("a")
    broker.watches.on_stored(Stored(1, "a", 7, b"seven"))
    broker.answer(op, [(1, 1, 5, b"five")])
    broker.watches.on_stored(Stored(1, "a", 7, b"seven"))
    broker.watches.on_stored(Stored(1, "a", 9, b"nine"))
    assert broker.told_of == [("a", b"seven"), ("a", b"nine")]


def test_counter_value_in_reply_is_ignored_if_newer_one_arrived_first(broker: Broker) -> None:
    op = broker.add("n")
    broker.watches.on_stored(Stored(1, "n", 21, b"2"))
    broker.answer(op, [(1, 1, 20, b"1")])  # the counter's value as of position 20
    broker.watches.on_stored(Stored(1, "n", 22, b"1"))
    assert broker.told_of == [("n", b"2"), ("n", b"1")]


def test_watch_request_is_resent_if_former_leader_replies(broker: Broker) -> None:
    broker.watches.on_resync(1, 5)
    op = broker.add("a")
    broker.answer(op, [(1, 4, 0, None)])
    (again,) = broker.turn()
    assert again.keys == ("a",)
    assert isinstance(again, WatchResults)
    broker.answer(again, [(1, 5, 0, None)])
    assert broker.turn() == []


def test_resync_during_pending_watch_repeats_request(broker: Broker) -> None:
    op = broker.add("a", "b")
    broker.watches.on_resync(1, 5)  # the session does not know the keys' shards yet
    assert broker.turn() == []
    broker.answer(op, [(1, 5, 0, None), (2, 3, 0, None)])
    (again,) = broker.turn()
    assert again.keys == ("a",)


def test_resync_renews_watches_of_one_shard_and_reconnect_renews_all(broker: Broker) -> None:
    op = broker.add("a", "b")
    broker.answer(op, [(1, 5, 0, None), (2, 3, 0, None)])
    broker.watches.on_resync(2, 3)
    assert [each.keys for each in broker.turn()] == [("b",)]
    broker.watches.resumed()
    assert [each.keys for each in broker.turn()] == [("a", "b")]


def test_value_that_did_not_fit_in_reply_is_requested_again(broker: Broker) -> None:
    op = broker.add("a", "b")
    broker.answer(op, [(1, 5, 8, b"long"), (1, 5, 0, 0)])
    (again,) = broker.turn()
    assert again.keys == ("b",)


def test_key_is_watched_until_last_listener_leaves(broker: Broker) -> None:
    other = Broker()
    broker.answer(broker.add("a"), [(1, 1, 0, None)])
    broker.watches.add(other, ("a",))
    broker.turn()
    broker.watches.discard(broker, ("a", "unknown"))
    broker.watches.discard(broker, ("a",))
    assert broker.turn() == []
    broker.watches.on_stored(Stored(1, "a", 3, b"3"))
    assert (broker.told_of, other.told_of) == ([], [("a", b"3")])
    broker.watches.remove_listener(other)
    assert [type(each) for each in broker.turn()] == [UnwatchResults]
    assert len(broker.watches) == 0
    # A watch that a retried request recreated is removed when it produces a notification.
    broker.watches.on_stored(Stored(1, "a", 4, b"4"))
    assert [type(each) for each in broker.turn()] == [UnwatchResults]


def test_key_added_and_discarded_in_one_iteration_is_not_watched(broker: Broker) -> None:
    broker.watches.add(broker, ("a",))
    broker.watches.discard(broker, ("a",))
    assert [type(each) for each in broker.turn()] == [UnwatchResults]
    broker.watches.discard(broker, ("b",))
    broker.watches.add(broker, ("b",))
    assert [type(each) for each in broker.turn()] == [WatchResults]


def test_many_keys_are_split_across_operations(broker: Broker) -> None:
    keys = [f"key {n}" for n in range(2 * KEYS_PER_OPERATION + 1)]
    broker.watches.add(broker, keys)
    sizes = [len(each.keys) for each in broker.turn()]
    assert sizes == [KEYS_PER_OPERATION, KEYS_PER_OPERATION, 1]


def test_rejected_watch_is_reported_once_and_keeps_other_keys(broker: Broker) -> None:
    broker.answer(broker.add("a"), [(1, 1, 0, None)])
    op = broker.add("b", "c")
    broker.sender.reject(op.seq, ResourceExhausted("too many"))
    assert len(broker.errors) == 1 and len(broker.watches) == 1
    # The node may have registered some of the rejected keys, so they are unwatched.
    assert [each.keys for each in broker.turn()] == [("b", "c")]
    broker.watches.on_stored(Stored(1, "a", 4, b"4"))
    assert broker.told_of == [("a", b"4")]
