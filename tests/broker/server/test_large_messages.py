"""Tests for admission control of large messages on the client port."""

import pytest

from broker.server.net.large_messages import SLOW_S, LargeMessages


class Loop:
    now, timer = 0.0, None

    def time(self):
        return self.now

    def call_at(self, at, then):
        self.timer = at, then

    def run_timer(self):
        self.now, then = self.timer
        then()


class Link:
    is_held = False

    def hold(self, is_held):
        self.is_held = is_held


def requested(gate, count):
    links = [Link() for _ in range(count)]
    for link in links:
        gate.request(link, 10)
    return links


def test_messages_over_budget_wait_for_release_or_slow_link_timeout():
    loop = Loop()
    gate = LargeMessages(loop, bytes_per_s=20)
    gate.bytes_max = 25
    links = requested(gate, 4)
    assert [link.is_held for link in links] == [False, False, True, True]
    gate.release(links[0])
    assert [link.is_held for link in links[2:]] == [False, True]
    while links[3].is_held:
        loop.run_timer()
    assert loop.now == SLOW_S


@pytest.mark.parametrize("traffic", ["small", "entries"])
def test_large_messages_are_paced_only_when_there_is_other_traffic(traffic):
    loop = Loop()
    gate = LargeMessages(loop, bytes_per_s=20)
    assert not any(link.is_held for link in requested(gate, 3))
    loop.now = 1.0
    setattr(gate, traffic, 50)
    links = requested(gate, 6)
    assert [link.is_held for link in links[:2]] == [False, True]
    loop.run_timer()
    assert loop.now == 1.5 and [link.is_held for link in links[1:3]] == [False, True]
    setattr(gate, traffic, 100)
    loop.run_timer()
    assert loop.now == 2 and not any(link.is_held for link in links), (
        "clients would time out and resend"
    )


def test_large_messages_do_not_count_as_other_traffic():
    loop = Loop()
    gate = LargeMessages(loop, bytes_per_s=20)
    requested(gate, 10)
    loop.now, gate.small, gate.entries = 1.0, 20, 30
    assert not any(link.is_held for link in requested(gate, 3))
