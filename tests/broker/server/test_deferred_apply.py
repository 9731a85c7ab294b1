"""Tests that fast-path loop iterations reach the same state as regular ones."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from broker import protocol as p
from broker.server import fast_path
from tests.broker.three_nodes import ThreeNodes, hello

SHARDS = 3
QUEUES = ("a", "b", "c")


def followers(three_nodes: ThreeNodes, shard: int) -> list[str]:
    return [name for name in three_nodes.engines if name != three_nodes.leader_of(shard)]


def is_level(three_nodes: ThreeNodes, shard: int) -> bool:
    return len({engine.shards[shard].applied for engine in three_nodes.engines.values()}) == 1


def publish(three_nodes: ThreeNodes, seq: int, queue: str, body: bytes = b"x") -> None:
    assert three_nodes.send(p.Publish(seq, "", queue, False, 0, None, body))


def test_follower_defers_and_batches_applying_entries() -> None:
    three_nodes = ThreeNodes(shards=SHARDS)
    three_nodes.send(hello())
    three_nodes.send(p.DeclareQueue(1, "a"))
    three_nodes.run(1)
    before = {shard: three_nodes.leader_replica(shard).applied for shard in range(1, SHARDS)}
    for seq in range(2, 12):
        publish(three_nodes, seq, "a")
    (shard,) = [
        number
        for number in before
        if three_nodes.leader_replica(number).applied > before[number] + 5
    ]
    there = [three_nodes.engines[name].shards[shard] for name in followers(three_nodes, shard)]
    last = three_nodes.leader_replica(shard).applied
    assert max(each.raft.stable for each in there) == last, "a majority has all entries on disk"
    assert any(each.applied < each.raft.commit for each in there), "no entry was deferred"
    known = [each.raft.commit for each in there]
    three_nodes.run(1)
    assert all(each.applied >= commit for each, commit in zip(there, known, strict=True))
    three_nodes.run(20)  # a heartbeat carries the latest commit index
    assert min(each.applied for each in there) >= last


def test_follower_applies_deferred_entries_on_becoming_leader() -> None:
    three_nodes = ThreeNodes(shards=SHARDS)
    three_nodes.send(hello())
    three_nodes.send(p.DeclareQueue(1, "a"))
    for seq in range(2, 8):
        publish(three_nodes, seq, "a")
    led = [three_nodes.leader_of(shard) for shard in range(1, SHARDS)]
    for name in set(led):
        three_nodes.engines[name].leave()
        three_nodes.run(3)
    left = three_nodes.send(p.FetchMessage(8, "a"))
    assert len(left) == 1
    assert isinstance(left[0], p.Fetched), left
    assert left[0].ready == 5


def play(steps: list[int], put_off: int) -> list[bytes]:
    """Run the steps, check that all replicas agree, and return the remaining messages."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fast_path, "APPLY_LATER_BYTES", put_off)
        three_nodes = ThreeNodes(shards=SHARDS)
        three_nodes.send(hello())
        three_nodes.send(*[p.DeclareQueue(seq, name) for seq, name in enumerate(QUEUES, 1)])
        seq = len(QUEUES)
        for step in steps:
            seq += 1
            queue = QUEUES[step % len(QUEUES)]
            match step % 6:
                case 0:
                    three_nodes.run(1)
                case 1:
                    three_nodes.send(p.FetchMessage(seq, queue))
                case 2:
                    three_nodes.send(p.PurgeQueue(seq, queue))
                case _:
                    publish(three_nodes, seq, queue, b"%d" % seq)
        three_nodes.run_until(lambda: all(is_level(three_nodes, shard) for shard in range(SHARDS)))
        for shard in range(SHARDS):
            assert (
                len({e.shards[shard].machine.state_hash() for e in three_nodes.engines.values()})
                == 1
            )
        left = []
        for queue in QUEUES:
            while isinstance(
                (answer := three_nodes.send(p.FetchMessage(seq := seq + 1, queue))[0]), p.Fetched
            ):
                left.append(answer.payload)
        return left


@pytest.mark.slow
@settings(max_examples=8, deadline=None)
@given(st.lists(st.integers(0, 100), min_size=5, max_size=40))
def test_deferred_and_immediate_apply_reach_same_state(steps: list[int]) -> None:
    assert play(steps, put_off=32 << 10) == play(steps, put_off=0)
