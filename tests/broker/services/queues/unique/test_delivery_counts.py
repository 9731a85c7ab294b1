"""Tests that a copy is delivered with the delivery count of the call whose arguments run."""

import pytest

from broker.wire import commands as c
from tests.broker.services.queues.set_aside.harness import NEW, OLD, AsideShard
from tests.broker.services.queues.unique.harness import PUBLISHER, WORKER, UniqueShard


def call_in(queue, delay_ms, called_ms):
    due_ms = queue.now_ms + delay_ms
    return queue.call(not_before_ms=due_ms, joins_when_due=True, called_ms=called_ms)


def lose_worker(queue):
    queue.out.clear()
    queue.apply(c.SessionDown(WORKER))


def next_delivery(queue):
    queue.subscribe(1, WORKER + 1)
    (delivery,) = queue.out
    return delivery.id, delivery.count


@pytest.mark.parametrize("is_due_first", [True, False])
@pytest.mark.parametrize(("level", "count"), [(36, 2), (35, 1)])
def test_requeued_call_is_a_redelivery_after_an_older_call_joins(is_due_first, level, count):
    queue = UniqueShard(level)
    queue.subscribe(1)
    _, requeued = call_in(queue, 50, 1), call_in(queue, 0, 2)
    queue.wait(50 if is_due_first else 0)
    lose_worker(queue)
    queue.wait(50)
    assert next_delivery(queue) == (requeued, count)


@pytest.mark.parametrize("delay_ms", [0, 50])
def test_newer_call_is_no_redelivery_after_a_requeued_call_joins(delay_ms):
    queue = UniqueShard()
    queue.subscribe(1)
    _, newer = call_in(queue, 0, 1), call_in(queue, delay_ms, 2)
    lose_worker(queue)
    queue.wait(50)
    assert next_delivery(queue) == (newer, 1)


@pytest.mark.parametrize(("revoked", "count"), [(0, 2), (1, 1)])
def test_revoked_call_takes_only_its_own_count_along(revoked, count):
    queue = UniqueShard()
    queue.subscribe(1)
    calls = [call_in(queue, 50, 1), call_in(queue, 0, 2)]
    queue.wait(50)
    lose_worker(queue)
    queue.apply(c.Revoke(*queue.head(PUBLISHER), (calls.pop(revoked),)))
    assert next_delivery(queue) == (calls[0], count)


@pytest.mark.parametrize(("is_newer", "count"), [(False, 2), (True, 1)])
def test_count_of_a_declined_call_stays_with_it_when_another_joins(is_newer, count):
    queue = AsideShard()
    queue.subscribe(1)
    _, declined = call_in(queue, 50, 1), call_in(queue, 0, 2)
    lose_worker(queue)
    queue.worker(OLD)
    queue.decline(OLD, 1000)
    queue.stop(OLD)
    assert sum(queue.waiting.values()) == 1
    newest = queue.call(called_ms=3) if is_newer else declined
    queue.wait(0 if is_newer else 50)
    queue.worker(NEW)
    queue.wait(0)
    assert [(each.id, each.count) for each in queue.out] == [(newest, count)]


@pytest.mark.parametrize(("level", "count"), [(36, 1), (35, 0)])
def test_dead_letter_keeps_its_count_after_an_older_call_joins(level, count):
    queue = UniqueShard(level, dead_exchange="dead", ttl_ms=1000)
    queue.subscribe(1)
    _, requeued = call_in(queue, 50, 1), call_in(queue, 0, 2)
    queue.wait(50)
    lose_worker(queue)
    queue.wait(2000)
    (dead,) = queue.queues.pending_transfers(0, 10)
    assert (dead.id, dead.count) == (requeued, count)


def test_declined_copy_stays_aside_when_its_count_changes():
    queue = AsideShard()
    queue.subscribe(1)
    queue.call(called_ms=1)
    lose_worker(queue)
    queue.worker(OLD)
    queue.decline(OLD, 1000)
    newest = queue.call(called_ms=2)
    assert sum(queue.waiting.values()) == 1 and not queue.out
    queue.worker(NEW)
    assert [(each.id, each.count) for each in queue.out] == [(newest, 1)]
