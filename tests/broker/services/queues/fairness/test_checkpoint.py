"""Tests the checkpoint of a queue with many fairness keys."""

import pytest

from broker.services.queues.fairness import checkpoint
from broker.services.queues.fairness.rate_slots import RateSlots
from broker.services.queues.fairness.scheduler import FairScheduler
from broker.wire.key_limits import KeyLimits, Rate
from tests.broker.services.queues.fairness.harness import OneQueue
from tests.support.allocations import peak_bytes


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


def test_capture_copies_no_keys_and_is_released() -> None:
    scheduler = FairScheduler()
    for number in range(5000):
        scheduler.get_or_create_key(str(number)).starts = RateSlots()
    assert peak_bytes(lambda: checkpoint.scheduler_state(scheduler)) < 16 * 5000
    assert not scheduler._captures


CHANGES = {
    "assign": lambda s, key: s.assign_key(9, "a", 1),
    "exempt": lambda s, key: s.exempt(9),
    "release": lambda s, key: s.release_message(3, 1),
    "copy": lambda s, key: s.copy_key(3, 9, 1),
    "wait": lambda s, key: s.start_waiting(s.endings),
    "add": lambda s, key: s.add(key, 9, 0, 1),
    "take": lambda s, key: s.take(key),
    "purge": lambda s, key: s.keep_only([], 1),
    "deliver": lambda s, key: s.record_delivery(key, 9, 1),
    "start": lambda s, key: s.start(2, 1),
    "end": lambda s, key: s.end(2, 1),
    "revert": lambda s, key: s.revert_delivery(2, 1),
    "hold": lambda s, key: s.hold(key, 50, 1),
    "settings": lambda s, key: s.set_key_settings(key, key.settings, 9000),
    "limits": lambda s, key: s.configure(KeyLimits(), 9000),
    "timer": lambda s, key: s.process_timers(9000, 9),
}


@pytest.mark.parametrize("change", CHANGES)
def test_captured_keys_ignore_later_change(change: str) -> None:
    scheduler = FairScheduler(KeyLimits(rate_per_key=Rate(2, 1000)))
    key = scheduler.get_or_create_key("a")
    for id in (1, 2, 3):
        scheduler.assign_key(id, "a", 1)
        scheduler.add(key, id, 0, 1)
    for _ in range(2):
        scheduler.record_delivery(key, scheduler.take(key)[0], 1)
    scheduler.end(1, 1)
    scheduler.hold(scheduler.get_or_create_key("b"), 50, 1)
    one, other = scheduler.capture_keys(), scheduler.capture_keys()
    before = repr([*one])
    CHANGES[change](scheduler, key)
    assert repr([*one]) == repr([*other]) == before != repr([*scheduler.capture_keys()])
