"""Tests that a clock that disagrees with the majority does not advance a shard's time."""

import pytest

from broker import protocol as p
from broker.core.cluster.clock import AHEAD_MAX_MS
from tests.broker.three_nodes import NODES, ThreeNodes, hello

TODAY_MS = 1_800_000_000_000
YEAR_MS = 365 * 86_400_000
SHARD = 1


class ScheduledTaskCluster(ThreeNodes):
    """Three-node cluster with a task scheduled one day ahead."""

    def __init__(self) -> None:
        super().__init__()
        self.send(hello())
        self.send(p.DeclareQueue(1, "q"))
        self.clocks = dict.fromkeys(NODES, TODAY_MS)
        self.run(40)
        self.logs.clear()
        options = {"not_before_ms": self.unix_ms + 86_400_000}
        self.send(p.Publish(2, "", "q", True, 0, options, b"tomorrow"))

    @property
    def unix_ms(self) -> int:
        """The true Unix time, without any node's clock error."""
        return self.now_ms + TODAY_MS

    @property
    def leader(self) -> str:
        return next(name for name, e in self.engines.items() if e.shards[SHARD].in_service)

    def entry_ms(self) -> int:
        return self.engines[self.leader].shards[SHARD].machine.now_ms

    def count(self, seq: int) -> object:
        """Return the number of ready messages."""
        answers = self.send(p.DeclareQueue(seq, "q", passive=True))
        return next(answer.value for answer in answers if isinstance(answer, p.Replied))[1]


def test_leader_uses_peer_time_when_its_clock_jumps_ahead() -> None:
    three_nodes = ScheduledTaskCluster()
    leader = three_nodes.leader
    three_nodes.clocks[leader] += YEAR_MS
    assert three_nodes.count(3) == 0  # immediately, so no entry gets the wrong time
    three_nodes.run(60)
    assert three_nodes.count(4) == 0
    assert three_nodes.leader == leader
    assert three_nodes.unix_ms - 1000 <= three_nodes.entry_ms() <= three_nodes.unix_ms
    (said,) = [line for line in three_nodes.logs if "ahead of most other nodes" in line]
    assert said.startswith(f"{leader}: this node's clock is {YEAR_MS // 1000} s ahead")
    three_nodes.clocks[leader] -= YEAR_MS
    three_nodes.run(2)
    assert f"{leader}: this node's clock agrees with the other nodes again" in three_nodes.logs


def test_slightly_fast_leader_clock_is_trusted() -> None:
    three_nodes = ScheduledTaskCluster()
    three_nodes.clocks[three_nodes.leader] += AHEAD_MAX_MS // 2
    three_nodes.count(3)
    assert three_nodes.entry_ms() == three_nodes.unix_ms + AHEAD_MAX_MS // 2


def test_single_slow_clock_does_not_affect_leader_time() -> None:
    three_nodes = ScheduledTaskCluster()
    other, *_ = (name for name in NODES if name != three_nodes.leader)
    three_nodes.clocks[other] -= YEAR_MS
    three_nodes.run(60)
    three_nodes.count(3)
    assert three_nodes.entry_ms() == three_nodes.unix_ms
    assert not [line for line in three_nodes.logs if "clock" in line]


@pytest.mark.slow
def test_clock_far_ahead_at_startup_is_not_trusted() -> None:
    three_nodes = ScheduledTaskCluster()
    leader = three_nodes.leader
    del three_nodes.engines[leader]
    three_nodes.clocks[leader] += YEAR_MS
    three_nodes.run_until(
        lambda: any(e.shards[SHARD].in_service for e in three_nodes.engines.values())
    )
    three_nodes.start(leader)
    three_nodes.run(400)
    assert (
        max(e.shards[SHARD].machine.now_ms for e in three_nodes.engines.values())
        <= three_nodes.unix_ms
    )
