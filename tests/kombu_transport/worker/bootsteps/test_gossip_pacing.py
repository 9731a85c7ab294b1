"""Tests that a large fleet sends fewer heartbeat events, and still appears alive."""

from itertools import pairwise
from types import SimpleNamespace

import pytest
from celery.events.state import heartbeat_expires
from celery.signals import heartbeat_sent
from celery.worker.consumer.heart import Heart as HeartStep
from celery.worker.heartbeat import Heart
from kombu.asynchronous.timer import Timer

from kombu_transport.worker.bootsteps.gossip_pacing import DELIVERIES_PER_S, pace_heartbeats

TICKS = 300


class Dispatcher:
    """Records the time and the stated interval of each event."""

    def __init__(self):
        self.enabled, self.on_enabled, self.on_disabled = True, set(), set()
        self.now_s, self.sent = 0.0, []

    def send(self, event, freq, **fields):
        self.sent.append((event, self.now_s, freq))


def run_heart(workers, interval=None, gossips=True):
    """Run Celery's heart for `TICKS` ticks. Return its heartbeat events and its signal count."""
    dispatcher, timer, signals = Dispatcher(), Timer(), []
    count = heartbeat_sent.connect(lambda **_: signals.append(1), weak=False)
    try:
        heart = Heart(timer, dispatcher, interval)
        heart.start()
        gossip = SimpleNamespace(enabled=gossips, state=SimpleNamespace(workers=range(workers - 1)))
        steps = [HeartStep(SimpleNamespace(), heartbeat_interval=interval)]
        consumer = SimpleNamespace(heart=heart, gossip=gossip, steps=steps)
        pace_heartbeats(consumer, lambda: dispatcher.now_s)
        for _ in range(TICKS):
            dispatcher.now_s += heart.interval + 0.001
            heart._send("worker-heartbeat")
        heart.stop()
    finally:
        heartbeat_sent.disconnect(count)
    online, *beats, offline = dispatcher.sent
    assert (online[0], offline[0]) == ("worker-online", "worker-offline")
    return beats, len(signals) - 2


@pytest.mark.parametrize("workers", [100, 250, 500])
def test_large_fleet_stays_within_delivery_budget_and_alive(workers):
    beats, signals = run_heart(workers)
    assert signals == TICKS, "liveness probes depend on the signal"
    assert len(beats[1:]) * workers**2 / (2 * TICKS) < 2 * DELIVERIES_PER_S
    for (_, sent_s, freq), (_, next_s, _) in pairwise(beats):
        assert next_s < sent_s + freq + 0.5 < heartbeat_expires(sent_s, freq)


@pytest.mark.parametrize(
    ("fleet", "freq"),
    [
        ({"workers": 70}, 2),
        ({"workers": 500, "interval": 2}, 2),
        ({"workers": 500, "interval": 3}, 3),
        ({"workers": 500, "gossips": False}, 2),
    ],
)
def test_small_fleet_or_custom_settings_keep_every_heartbeat(fleet, freq):
    beats, _ = run_heart(**fleet)
    assert [each[2] for each in beats] == [freq] * TICKS
