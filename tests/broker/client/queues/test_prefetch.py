"""Tests that a channel's prefetch window never exceeds its limit or stalls, despite delays.

The model has one shard per consumer, each with its own ready messages. A shard delivers as long as
the last window that it received allows. Commands and replies travel in order, with delays chosen by
Hypothesis. Shards are independent of each other.
"""

from collections import deque
from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from broker.client.queues.prefetch import UNLIMITED, ChannelWindow, ConsumerCredit


@dataclass
class Shard:
    credit: ConsumerCredit
    window: int = 0
    ready: int = 0
    checked_out: int = 0
    to: deque[tuple[str, int]] = field(default_factory=deque)
    back: deque[tuple[str, int]] = field(default_factory=deque)
    refills: bool = False

    def apply(self) -> None:
        what, value = self.to.popleft()
        if what == "window":
            self.window = value
        elif what == "ack":
            self.checked_out -= value
        else:
            self.checked_out -= value
            self.ready += value
        self.back.append((what, value))
        self.deliver()

    def deliver(self) -> None:
        while self.ready and self.checked_out < self.window:
            self.ready -= 1
            self.checked_out += 1
            self.back.append(("delivery", 1))


class World:
    def __init__(self, limit: int, consumers: int) -> None:
        self.window = ChannelWindow(limit)
        self.shards: list[Shard] = []
        self.commands = 0
        self.served: list[int] = []
        for _ in range(consumers):
            self.join()

    def join(self) -> None:
        credit = self.window.join()
        shard = Shard(credit)
        shard.to.append(("window", credit.window))
        self.shards.append(shard)

    def hear(self, number: int, *, whole: bool = True) -> None:
        """Let the client process the messages from one shard."""
        shard = self.shards[number]
        released = 0
        for _ in range(len(shard.back) if whole else min(1, len(shard.back))):
            what, value = shard.back.popleft()
            if what == "delivery":
                if self.window.admit_delivery(shard.credit):
                    self.served.append(number)
                else:
                    released += 1
                assert self.window.unsettled <= self.window.limit
            elif what == "ack":
                self.window.settle_confirmed(shard.credit, value)
            else:
                later = any(command == "window" for command, _ in shard.to)
                if not later and value == shard.credit.window:
                    self.window.window_confirmed(shard.credit)
        self.steer()
        if released:
            shard.to.append(("release", released))

    def settle(self, number: int) -> None:
        shard = self.shards[number]
        if shard.credit.held:
            self.window.settle(shard.credit)
            self.steer()
            shard.to.append(("ack", 1))

    def steer(self) -> None:
        for credit in self.window.rebalance():
            shard = next(shard for shard in self.shards if shard.credit is credit)
            shard.to.append(("window", credit.window))
            self.commands += 1

    def quiesce(self) -> None:
        """Deliver all messages in transit without settling or publishing anything."""
        for _ in range(10_000):
            busy = False
            for number, shard in enumerate(self.shards):
                while shard.to:
                    shard.apply()
                    busy = True
                if shard.back:
                    self.hear(number)
                    busy = True
            if not busy:
                return
        raise AssertionError("the window updates never converge")

    def check(self) -> None:
        assert self.window.unsettled == sum(shard.credit.held for shard in self.shards)
        if self.window.unsettled < self.window.limit:
            assert not any(shard.ready for shard in self.shards), "a free slot is unused"


STEP = st.tuples(
    st.sampled_from(["publish", "apply", "hear", "hear one", "settle", "rest", "resize"]),
    st.integers(0, 5),
    st.integers(1, 8),
)


@pytest.mark.slow
@settings(max_examples=300)
@given(st.integers(1, 9), st.integers(1, 5), st.lists(STEP, max_size=80), st.booleans())
def test_window_never_exceeds_limit_or_stalls(
    limit: int, consumers: int, steps: list[tuple[str, int, int]], is_ordered: bool
) -> None:
    world = World(limit, consumers)
    world.window.ranks = {} if is_ordered else None
    for what, which, amount in steps:
        number = which % consumers
        shard = world.shards[number]
        if what == "publish":
            shard.ready += amount
            shard.deliver()
        elif what == "apply" and shard.to:
            shard.apply()
        elif what == "hear":
            world.hear(number)
        elif what == "hear one":
            world.hear(number, whole=False)
        elif what == "settle":
            world.settle(number)
        elif what == "rest":
            world.quiesce()
            world.check()
        elif what == "resize":
            world.window.resize(max(amount, world.window.unsettled))
            world.steer()
            for each in world.shards:
                each.to.append(("window", each.credit.window))
                each.credit.raising = True
    world.quiesce()
    world.check()
    total = sum(shard.ready for shard in world.shards)
    for _ in range(total + limit + 100):
        for number in range(consumers):
            world.settle(number)
        world.quiesce()
        world.check()
    assert not any(shard.ready or shard.checked_out for shard in world.shards)


def _run_loaded(limit: int, consumers: int, backlog: list[int], rounds: int) -> World:
    """Settle the oldest message `rounds` times, with a full round trip after each."""
    world = World(limit, consumers)
    for shard, ready in zip(world.shards, backlog, strict=True):
        shard.ready = ready
    world.quiesce()
    checkouts = deque(world.served)
    for _ in range(rounds):
        world.served.clear()
        world.settle(checkouts.popleft())
        world.quiesce()
        checkouts.extend(world.served)
    return world


def test_single_consumer_needs_no_window_updates() -> None:
    world = _run_loaded(10, 1, [1000], 500)
    assert world.commands == 0
    assert world.window.bounces == 0


def test_sole_busy_queue_gets_whole_prefetch_window_with_few_updates() -> None:
    world = _run_loaded(8, 4, [1000, 0, 0, 0], 500)
    assert world.shards[0].credit.held == 8
    assert world.commands <= 4
    assert world.window.bounces == 0


def test_two_busy_queues_converge_to_equal_prefetch_shares() -> None:
    world = _run_loaded(8, 2, [1000, 1000], 100)
    assert [shard.credit.held for shard in world.shards] == [4, 4]
    commands, bounces = world.commands, world.window.bounces
    world = _run_loaded(8, 2, [1000, 1000], 900)
    assert (world.commands, world.window.bounces) == (commands, bounces)


def test_newly_busy_queue_gets_prefetch_share_from_backlogged_queue() -> None:
    world = _run_loaded(8, 2, [1000, 0], 50)
    assert world.shards[0].credit.held == 8
    late = world.shards[1]
    late.ready = 500
    late.deliver()
    world.quiesce()
    for _ in range(8):
        world.settle(0)
        world.quiesce()
    assert [shard.credit.held for shard in world.shards] == [4, 4]


def test_prefetch_of_one_rotates_between_queues() -> None:
    world = _run_loaded(1, 3, [100, 100, 100], 60)
    left = [shard.ready for shard in world.shards]
    assert max(left) - min(left) <= 2, left
    assert world.commands <= 60 * 3


def test_drained_queue_gives_up_its_prefetch_share() -> None:
    world = _run_loaded(8, 2, [1000, 4], 50)
    assert [shard.credit.held for shard in world.shards] == [8, 0]


def test_long_task_does_not_starve_queue_with_small_prefetch_share() -> None:
    world = World(2, 2)
    for shard in world.shards:
        shard.ready = 10
    world.quiesce()
    world.window.resize(3)  # as Celery does for an ETA task
    world.steer()
    world.quiesce()
    assert world.window.unsettled == 3


def test_messages_of_canceled_consumer_count_until_settled() -> None:
    world = World(2, 1)
    world.shards[0].ready = 2
    world.quiesce()
    first = world.shards[0]
    world.window.leave(first.credit)
    world.steer()
    world.join()
    second = world.shards[1]
    second.ready = 2
    world.quiesce()
    assert second.credit.held == 0
    for _ in range(2):
        world.settle(0)
        world.quiesce()
    assert second.credit.held == 2


def test_zero_prefetch_means_unlimited() -> None:
    window = ChannelWindow()
    assert window.resize(0) == []
    assert window.limit == UNLIMITED
    credit = window.join()
    assert credit.window == UNLIMITED
    assert window.resize(5) == [credit]
    assert credit.window == 5
    assert window.resize(7) == [credit]
    assert credit.window == 7


def test_idle_consumers_get_only_their_prefetch_share_when_channel_is_full() -> None:
    world = _run_loaded(8, 4, [1000, 0, 0, 0], 1)
    assert [shard.window for shard in world.shards] == [8, 2, 2, 2]
