"""Tests that the tasks of a purged fairness key reach a final state."""

import pytest
from celery import chain, chord

from tests.kombu_transport.lifecycle.failing_chord import Shop
from tests.kombu_transport.lifecycle.support import WAIT_S
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow


def test_purged_tasks_and_their_workflows_are_finalized(app, client, start_worker):
    shop = Shop(app)

    def price(key):
        return shop.price.s(1).set(headers={"x-key": key})

    kept, purged = price("other").delay(), price("acme").delay()
    chained = chain(price("acme"), shop.double.s())()
    body = chord([price("acme"), price("other")], shop.total.s())()
    assert client.purge_key("celery", "acme") == 3
    start_worker()
    results = (kept, purged, chained, body)
    eventually(lambda: all(each.ready() for each in results), WAIT_S, "final states")
    assert [each.state for each in results] == ["SUCCESS", "REVOKED", "REVOKED", "FAILURE"]
    assert "purged by" in str(purged.result)
