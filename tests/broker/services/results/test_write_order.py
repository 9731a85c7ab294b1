"""Tests that an earlier state of a task never replaces a later one."""

from itertools import permutations

import pytest

from broker.services.results.machine import FENCE_MS, WIDTH_MAX
from broker.services.results.routes import fence_digest, key_digest
from broker.wire import commands as c
from broker.wire import effects as e
from tests.broker.services.results.twin_store import Store

KEY = key_digest("/", "task")


def replies(store, *commands, now_ms=0):
    effects = store.machine.apply(store.machine.applied + 1, now_ms, list(commands))
    store.apply()  # compares the state with that of a restored replica
    return [(each.seq, each.value) for each in effects if isinstance(each, e.Reply)]


def put(seq, floor=1, **fields):
    return c.ResultPut(9, seq, floor, KEY, 0, False, True, b"", True, **fields)


def is_stored(store, message=5, now_ms=0, **fields):
    _, seq, floor = store.head()
    command = put(seq, floor, fence_key=fence_digest(KEY, message), **fields)
    return replies(store, command, now_ms=now_ms) == [(seq, True)]


@pytest.mark.parametrize("arrivals", list(permutations((1, 2, 3))))
def test_writes_are_applied_in_order_however_they_arrive(arrivals):
    answered = replies(Store(100), *(put(seq, after=seq - 1) for seq in (*arrivals, 1, 2, 3)))
    assert list(dict(answered)) == [1, 2, 3]


def test_write_does_not_wait_for_one_that_the_client_has_abandoned():
    assert replies(Store(100), put(2, floor=2, after=1), put(1)) == [(2, True)]


def test_fence_discards_only_earlier_deliveries_of_its_message():
    store = Store(100)
    assert is_stored(store, token=7) and len(store.results) == 1
    assert is_stored(store, fence=8) and is_stored(store, fence=3)
    final = store.results.find(KEY)
    assert not is_stored(store, token=7) and store.results.find(KEY) == final
    assert is_stored(store, token=8)
    assert is_stored(store, message=6, token=7)


def test_fence_expires():
    store = Store(100)
    assert is_stored(store, fence=8)
    assert not is_stored(store, token=7, now_ms=FENCE_MS - 1)
    assert is_stored(store, token=7, now_ms=FENCE_MS + 2 * WIDTH_MAX) and len(store.results) == 1


def test_full_store_accepts_final_state_without_its_fence():
    store = Store(2)
    store.put("a", "b", of_task=False)
    assert is_stored(store, fence=8)
    assert store.results.find(fence_digest(KEY, 5)) is None
