"""Tests the checkpoint of a queue with many fairness keys."""

from __future__ import annotations

from broker.queues.keys import checkpoint
from tests.broker.queues.keys.harness import OneQueue


def test_numbers_of_many_keys_are_packed_after_the_capture(monkeypatch) -> None:
    queue = OneQueue()
    queue.publish(map(str, range(4000)))
    before, packed, pack = queue.shard.snapshot(), [], checkpoint.pack_numbers
    monkeypatch.setattr(
        checkpoint, "pack_numbers", lambda arrays: packed.append(len(arrays[0])) or pack(arrays)
    )
    pieces = queue.shard.snapshot_pieces()
    assert sum(packed) == 0
    monkeypatch.undo()
    queue.publish(["0", "new"])
    assert b"".join(pieces) == before
    queue.shard.restore(before)
    assert [key.ready for key in queue.scheduler.by_name.values()] == [1] * 4000
