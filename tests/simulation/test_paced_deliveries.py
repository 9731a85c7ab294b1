"""Checks the queue invariants when almost every delivery exceeds the leader's pacing budget."""

import pytest

from broker.services.queues import pacing
from tests.simulation.rules import scenario as rules

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", [1, 2])
def test_queue_invariants_hold_with_tiny_delivery_budget(monkeypatch, seed):
    monkeypatch.setattr(pacing, "TICK_BYTES_MAX", 100)
    monkeypatch.setattr(pacing, "SESSION_BYTES", 1)
    assert rules.run(seed, 8000).seen["ended: acked"]
