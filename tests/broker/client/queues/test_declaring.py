"""Tests for the queue declarations that a client sends to its node."""

from broker.client import Client
from tests.broker.client.loopback import Loopback


def test_arguments_that_disable_limits_are_not_sent() -> None:
    """Nodes of earlier versions reject the values that RabbitMQ uses to disable a limit."""
    with Loopback() as node, Client(node.url) as client:
        client.declare_queue("a", arguments={"x-delivery-limit": -1, "x-queue-type": "quorum"})
        client.declare_queue("b", arguments={"x-max-priority": 0})
        assert [each.arguments for each in node.declared] == [{"x-queue-type": "quorum"}, None]
