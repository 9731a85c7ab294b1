"""Tests of the work that a session's I/O thread does, and skips, when a caller wakes it."""

import time
from typing import Any

import pytest

from broker.client import Client
from broker.client.cache.coherence import CacheCoherence
from broker.client.locks.requests import LockRequests
from broker.client.session import io_thread
from broker.client.session.link import Link
from broker.client.session.wake_signal import WakeSignal
from tests.broker.client.loopback import Loopback
from tests.support.cluster import eventually

WAIT_S = 20.0
PUBLISHES = 20


def test_publish_takes_two_iterations_and_one_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """One iteration sends without reading, and the other reads the confirm."""
    monkeypatch.setattr(io_thread, "SILENCE_MS", 60_000)
    calls: list[str] = []
    with Loopback() as node, Client(node.url) as client:
        io = client.io_thread()

        def record(owner: type, name: str) -> None:
            method = getattr(owner, name)

            def recorded(self: object, *args: Any) -> Any:
                if self in (io._link, io._wake, io.core, *io.core.parts):
                    calls.append(f"{owner.__name__}.{name}")
                return method(self, *args)

            monkeypatch.setattr(owner, name, recorded)

        for owner in (type(io.core), LockRequests, CacheCoherence):
            record(owner, "finish_turn")
        record(Link, "poll_events")
        record(WakeSignal, "clear")
        runs: set[tuple[str, ...]] = set()
        for _ in range(PUBLISHES):
            calls.clear()
            client.publish(b"", "", "q")
            eventually(lambda: io._asleep, WAIT_S, "the I/O thread to sleep")
            runs.add(tuple(calls))
    # A timer or a thread switch can add calls to some of the runs.
    assert (
        "ClientCore.finish_turn",
        "WakeSignal.clear",
        "Link.poll_events",
        "ClientCore.finish_turn",
    ) in runs


@pytest.mark.slow
@pytest.mark.timing
def test_client_leaves_silent_node_after_three_and_a_half_seconds() -> None:
    with Loopback() as node, Client(node.url):  # this node sends no heartbeats
        began = time.monotonic()
        eventually(lambda: node.resumed, WAIT_S, "the client to reconnect")
        assert 3.2 < time.monotonic() - began < 4.2


def test_silent_node_is_detected_while_callers_keep_waking_thread(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(io_thread, "SILENCE_MS", 100)
    wait = Link.wait

    def wait_after_signal(link: Link, timeout_ms: int) -> int:
        link._wake.set()
        return wait(link, timeout_ms)

    monkeypatch.setattr(Link, "wait", wait_after_signal)
    with Loopback() as node, Client(node.url):  # this node sends no heartbeats
        eventually(lambda: node.resumed, WAIT_S, "the client to reconnect")
