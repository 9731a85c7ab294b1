"""Tests that the leader decodes a message only once if a consumer is already waiting."""

import pytest

from broker import protocol as p
from broker.core.shard.shard import Shard
from broker.wire.commands import Enqueue
from tests.broker.three_nodes import ThreeNodes, hello


@pytest.fixture
def read(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that collects the IDs of the messages read from a log."""
    ids: list[int] = []
    message = Shard.message

    def noted(self: Shard, id: int) -> Enqueue:
        ids.append(id)
        return message(self, id)

    monkeypatch.setattr(Shard, "message", noted)
    return ids


def published(seq: int, body: bytes) -> p.Publish:
    return p.Publish(seq, "", "work", mandatory=True, priority=0, options=None, payload=body)


def delivered(answers: list[p.AnyAnswer]) -> dict[bytes, int]:
    """Return the IDs of the delivered messages, keyed by body."""
    return {each.payload: each.id for each in answers if isinstance(each, p.MessageDelivery)}


def test_message_is_read_from_log_only_if_not_delivered_immediately(read: list[int]) -> None:
    three_nodes = ThreeNodes()
    three_nodes.send(hello())
    three_nodes.send(p.DeclareQueue(1, "work"))
    three_nodes.send(published(2, b"one"), published(3, b"two"))
    waited = delivered(three_nodes.send(p.Consume(4, 1, "work", 10)))
    assert [*waited] == [b"one", b"two"]
    assert read == [*waited.values()]
    at_once = delivered(three_nodes.send(published(5, b"three"), published(6, b"four")))
    assert [*at_once] == [b"three", b"four"]
    assert read == [*waited.values()]
