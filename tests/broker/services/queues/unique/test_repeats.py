"""Tests for which arguments win when retried, redriven or moved calls are merged."""

from itertools import permutations

import msgspec
import pytest

from broker.services.queues.unique.calls import UniqueCalls, unique_calls_state
from broker.wire.commands import Outcome
from broker.wire.unique import CallKind
from tests.broker.services.queues.unique.harness import UniqueShard


@pytest.mark.parametrize("times", list(permutations((10, 20, 30))))
def test_repeat_of_the_latest_call_wins_in_any_order(times):
    queue = UniqueShard()
    ids = {ms: queue.call(kind=CallKind.RESENT, called_ms=ms) for ms in times}
    queue.subscribe(1)
    assert queue.running == [ids[30]]


def test_repeat_never_replaces_new_call_even_if_its_clock_was_ahead():
    queue = UniqueShard()
    new = queue.call(called_ms=10)
    queue.call(kind=CallKind.RESENT, called_ms=20)
    queue.subscribe(1)
    assert queue.running == [new]


@pytest.mark.parametrize(
    ("kind", "called_ms", "wins"),
    [
        (CallKind.NEW, 30, True),
        (CallKind.NEW, 10, False),
        (CallKind.NEW, 20, False),
        (CallKind.RESENT, 30, True),
        (CallKind.RESENT, 10, False),
    ],
)
def test_requeued_call_replaces_only_an_older_repeat(kind, called_ms, wins):
    queue = UniqueShard()
    queue.subscribe(1)
    requeued = queue.call(kind=kind, called_ms=called_ms)
    waiting = queue.call(kind=CallKind.RESENT, called_ms=20)
    queue.settle(Outcome.REQUEUE)
    assert queue.running == [requeued if wins else waiting]


def test_checkpoint_without_call_times_has_the_fields_of_older_replicas():
    encoded = msgspec.msgpack.encode(unique_calls_state(UniqueCalls()))
    assert msgspec.msgpack.decode(encoded) == [[[b"", b""]] * 5, [], {}, []]
