"""Tests that a move is rejected if its destination is known to match no queue."""

import pytest

from broker import protocol as p
from broker.errors import Code
from tests.broker.services.queues.clusters import BrowsingCluster


@pytest.mark.parametrize("exchange", ["amq.direct", "amq.fanout", "amq.topic"])
def test_move_to_unroutable_key_is_rejected(exchange: str) -> None:
    shop = BrowsingCluster()
    shop.publish()
    id = shop.one().id
    for ids in ((id,), ()):
        refused = shop.ask(p.MoveMessages, "q", ids, exchange, "no-such-key")
        assert isinstance(refused, p.RefusedAnswer)
        assert refused.code == Code.NOT_FOUND
        assert f"exchange '{exchange}' routes 'no-such-key' to no queue" in refused.text
    assert shop.one().id == id
    shop.ask(p.DeclareQueue, "other")
    shop.ask(p.BindQueue, "other", exchange, "no-such-key")
    assert shop.ask(p.MoveMessages, "q", (), exchange, "no-such-key") == 0
    assert shop.one().id == id
    assert shop.ask(p.MoveMessages, "q", (id,), exchange, "no-such-key") == 1
    shop.run_until(lambda: len(shop.all(queue="other")) == 1)


def test_message_moved_to_headers_exchange_returns_if_no_binding_matches() -> None:
    shop = BrowsingCluster()
    shop.ask(p.DeclareQueue, "other")
    shop.ask(p.BindQueue, "other", "amq.headers", "", {"colour": "red"})
    shop.publish()
    id = shop.one().id
    assert shop.ask(p.MoveMessages, "q", (id,), "amq.headers", "any") == 1
    shop.run_until(lambda: len(shop.all()) == 1)  # returned because it matched no queue
    assert shop.all(queue="other") == []
