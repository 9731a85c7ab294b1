"""Tests that encoding a state in pieces yields the same bytes as encoding it whole."""

import tracemalloc

import msgspec
import pytest

from broker.config import Config
from broker.core.shard.incremental_encoding import encode_array_pieces, encode_binary_pieces
from broker.core.shard.opening import new_machine
from broker.server.services import MACHINES
from broker.services.queues.machine import QueueMachine
from broker.services.results.machine import ResultMachine
from broker.wire import commands as c
from broker.wire.queues import Reason
from tests.support.allocations import peak_bytes


@pytest.mark.parametrize("count", [0, 15, 16, 255, 256, 65_535, 65_536])
def test_pieces_match_msgspec_encoding(count):
    assert b"".join(encode_binary_pieces([b"x"] * count, 1)) == msgspec.msgpack.encode(b"x" * count)
    pieces = encode_array_pieces([b"\x07"] * count, count)
    assert b"".join(pieces) == msgspec.msgpack.encode([7] * count)


def test_captured_state_is_unaffected_by_later_entries():
    machine = new_machine(Config(), MACHINES, 1)

    def add_parts(index):
        groups = [b"%15d" % number for number in range(600)] + [b"%15d" % -1] * 200
        parts = [
            c.ChordPart(9, seq, 0, group, b"%15d" % seq, -1, 0, 9, b"")
            for seq, group in enumerate(groups[::-1], 1000 * index)
        ]
        machine.apply(index, index, parts)
        machine.check()

    add_parts(1)
    before, pieces = machine.snapshot(), machine.snapshot_pieces()
    add_parts(2)
    assert b"".join(pieces) == before != machine.snapshot()
    restored = new_machine(Config(), MACHINES, 1)
    restored.restore(machine.snapshot())
    counts = [restored[ResultMachine].progress(b"%15d" % number)[0] for number in (-1, 0, 599)]
    assert counts == [400, 2, 2]


def deep_queue(count):
    """Return a shard with `count` tasks in queue 7, and a function that applies more commands."""
    machine = new_machine(Config(), MACHINES, 1)

    def apply(*commands):
        machine.apply(machine.applied + 1, 1, list(commands))

    apply(c.QueueCreate(7, 0, None))
    for first in range(0, count, 5000):
        apply(*(task(number) for number in range(first, first + 5000)))
    return machine, apply


def task(number):
    return c.Enqueue(0, 0, 0, (7,), "", "q", 0, {"key": number}, b"")


def test_capturing_deep_queue_copies_no_messages():
    machine, _ = deep_queue(50_000)
    tracemalloc.start()
    try:
        pieces = machine.snapshot_pieces()
        captured_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    state = b"".join(pieces)
    assert len(state) > 24 * 50_000 and captured_bytes < 50_000
    assert state == msgspec.msgpack.encode(msgspec.msgpack.decode(state))
    restored = new_machine(Config(), MACHINES, 1)
    restored.restore(state)
    assert restored.snapshot() == state
    assert restored[QueueMachine].view.counts(7) == (50_000, 0, 0)


@pytest.mark.parametrize(
    ("add", "bytes_each"),
    [
        (lambda queue, n: queue.ensure_attributes().expiries.add(n, 9), 4),
        (lambda queue, n: queue.ensure_attributes().seen.remember(n, 1, 9), 4),
        (lambda queue, n: queue.park(n, 0, 1, Reason.DELIVERY_LIMIT), 40),
    ],
    ids=["expiries", "deduplication", "parked"],
)
def test_message_attributes_are_encoded_after_capture(add, bytes_each):
    machine, _ = deep_queue(0)
    queue = machine[QueueMachine]._state.queues[7]
    for id in range(1, 10_000):
        add(queue, id)
    before, pieces = machine.snapshot(), machine.snapshot_pieces()
    assert peak_bytes(machine.snapshot_pieces) < bytes_each * 10_000
    add(queue, 0)
    assert b"".join(pieces) == before == msgspec.msgpack.encode(msgspec.msgpack.decode(before))
