"""Tests of the webhook operations on a three-node cluster."""

from __future__ import annotations

import pytest

from broker import protocol as p
from broker.wire.features import Feature
from broker.wire.webhooks import WEBHOOKS
from tests.broker.queues.keys.key_cluster import TaskQueue

URL = "http://127.0.0.1/secret"


def test_setting_a_url_needs_upgraded_nodes_and_a_valid_url():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("broker.cluster.peers.NEWEST", Feature.WEBHOOKS - 1)
        queue = TaskQueue()
        assert "upgrade it first" in queue.ask(p.SetWebhook, False, URL)[1]
    queue.three_nodes.run(20)
    assert "invalid host" in queue.ask(p.SetWebhook, False, "http://[")[1]
    assert queue.ask(p.SetWebhook, False, URL) is None
    assert [each["url"] for each in queue.ask(p.Inspect, WEBHOOKS)] == ["http://127.0.0.1/***"]
