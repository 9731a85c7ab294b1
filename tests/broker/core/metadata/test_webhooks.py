"""Tests of the webhook operations on a three-node cluster."""

from broker import protocol as p
from broker.wire.webhooks import WEBHOOKS
from tests.broker.services.queues.fairness.key_cluster import TaskQueue

URL = "http://127.0.0.1/secret"


def test_only_valid_url_can_be_set():
    queue = TaskQueue()
    assert "invalid host" in queue.ask(p.SetWebhook, False, "http://[")[1]
    assert queue.ask(p.SetWebhook, False, URL) is None
    assert [each["url"] for each in queue.ask(p.Inspect, WEBHOOKS)] == ["http://127.0.0.1/***"]
