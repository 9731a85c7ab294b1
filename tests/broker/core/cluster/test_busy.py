"""Tests that failure detection allows extra time for a node processing a large message."""

import pytest

from broker.server.engine import LARGE_BYTES
from tests.broker.three_nodes import ThreeNodes

MESSAGE_BYTES = 16 * LARGE_BYTES
PAUSE_TICKS = 50
"""Pause length, which exceeds the maximum election timeout."""


def pause(three_nodes: ThreeNodes, frame_bytes: int, *, reset: bool = False) -> set[int]:
    """Stall the leader of shard 1 on a frame and return the terms observed meanwhile."""
    leader = three_nodes.leader_of(1)
    terms = {three_nodes.leader_replica(1).raft.term}
    told = three_nodes.engines[leader].prepare_for_frame(frame_bytes)
    assert told is (frame_bytes >= LARGE_BYTES)
    three_nodes._send(leader)
    still = three_nodes.engines.pop(leader)
    for engine in three_nodes.engines.values():
        if reset:
            engine.peer_reset(leader)
    for _ in range(PAUSE_TICKS):
        three_nodes.run(1)
        terms |= {engine.shards[1].raft.term for engine in three_nodes.engines.values()}
    three_nodes.engines[leader] = still
    three_nodes.run(10)
    return terms


def test_leader_busy_with_large_message_keeps_leadership() -> None:
    assert len(pause(ThreeNodes(), MESSAGE_BYTES)) == 1


@pytest.mark.parametrize(("frame_bytes", "reset"), [(1000, False), (MESSAGE_BYTES, True)])
def test_dead_or_unexpectedly_silent_leader_is_replaced(frame_bytes: int, reset: bool) -> None:
    assert len(pause(ThreeNodes(), frame_bytes, reset=reset)) > 1


def test_leader_keeps_leadership_while_followers_process_large_message() -> None:
    three_nodes = ThreeNodes()
    leader = three_nodes.leader_of(1)
    term = three_nodes.leader_replica(1).raft.term
    others = [name for name in three_nodes.engines if name != leader]
    for name in others:
        three_nodes.engines[name].prepare_for_frame(MESSAGE_BYTES)
        three_nodes._send(name)
    still = {name: three_nodes.engines.pop(name) for name in others}
    three_nodes.run(35)
    assert three_nodes.engines[leader].shards[1].in_service
    three_nodes.engines |= still
    three_nodes.run(10)
    assert three_nodes.leader_replica(1).raft.term == term
