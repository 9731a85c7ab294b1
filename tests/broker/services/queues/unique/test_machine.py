"""Tests for unique tasks in combination with other queue features, and at their limits."""

import pytest

from broker.services.queues.finalize import pending
from broker.services.queues.unique import unique_queue
from broker.wire import commands as c
from broker.wire.commands import Outcome
from broker.wire.key_limits import KeyLimits, Rate
from broker.wire.keys import KEY_LOGGED
from broker.wire.queues import DEAD_LETTER, ENDS_TASKS_LOGGED, Ending
from broker.wire.unique import SUPERSEDED, CallKind
from tests.broker.services.queues.unique.harness import (
    PUBLISHER,
    QUEUE,
    WORKER,
    UniqueShard,
    merged_into,
)

CELERY = {ENDS_TASKS_LOGGED: True}


@pytest.mark.slow
def test_copy_runs_at_position_of_first_call() -> None:
    queue = UniqueShard()
    before, first = queue.call(None), queue.call()
    backlog = queue.call_many([None] * 10_000)
    calls = queue.call_many([1] * 5)
    queue.subscribe(3)
    assert queue.running == [before, calls[-1], backlog[0]]
    assert {queue.fate(id) for id in (first, *calls[:-1])} == {merged_into(calls[-1])}


@pytest.mark.slow
def test_debounced_task_runs_each_minute_and_after_last_call() -> None:
    queue, calls, runs = UniqueShard(), [], {}
    queue.subscribe(1)
    for second in range(1, 200):
        if second <= 150:
            calls.append(queue.call(debounce=(10_000, 60_000)))
        queue.wait(1000)
        if queue.out:
            runs[second] = queue.settle()
    assert runs == {60: calls[59], 120: calls[119], 159: calls[149]}


@pytest.mark.parametrize("ending", [Ending.PURGED, Ending.QUEUE_DELETED, Ending.EXPIRED])
@pytest.mark.parametrize("is_held", [False, True])
def test_removed_copy_finalizes_all_calls(ending: Ending, is_held: bool) -> None:
    queue = UniqueShard()
    queue.subscribe(1)
    queue.call(1 if is_held else None)
    calls = queue.call_many([1] * 3, ttl_ms=100)
    if ending is Ending.EXPIRED:
        queue.wait(100)
    elif ending is Ending.PURGED:
        queue.apply(c.Purge(*queue.head(PUBLISHER), QUEUE))
    else:
        queue.apply(c.QueueDrop(0, 0, 0, QUEUE), c.QueueCreate(QUEUE, 0, None))
        queue.subscribe(1)
    older = merged_into(calls[-1]) if ending is Ending.EXPIRED else (ending, "")
    assert [queue.fate(id) for id in calls] == [older, older, (ending, "")]
    queue.settle()
    assert [queue.call()] == queue.running


@pytest.mark.parametrize("is_moved", [False, True])
def test_transferred_copy_leaves_as_its_newest_call(is_moved: bool) -> None:
    queue = UniqueShard(dead_exchange="dead")
    first, newest = queue.call_many([1, 1], ttl_ms=100)
    if is_moved:
        queue.apply(c.Move(*queue.head(PUBLISHER), QUEUE, (first,), "", "other"))
    else:
        queue.wait(100)
    assert list(queue.queues.messages(QUEUE)) == [newest]
    queue.apply(c.Transferred((1,)))
    assert queue.fate(first) == merged_into(newest)
    assert queue.fate(newest) == (None if is_moved else (Ending.EXPIRED, DEAD_LETTER))
    queue.subscribe(1)
    assert [queue.call()] == queue.running


@pytest.mark.parametrize(
    "limits", [KeyLimits(running_per_key=2), KeyLimits(rate_per_key=Rate(2, 3_600_000))]
)
def test_held_copy_uses_no_slot_and_no_rate(limits: KeyLimits) -> None:
    queue = UniqueShard(limits=limits)
    queue.subscribe(5)
    first, _, _, other, _ = queue.call_many([1, 1, 1, 2, 3], **{KEY_LOGGED: "a"})
    assert queue.running == [first, other]


def test_lost_task_holds_copy_back_until_it_is_finalized() -> None:
    queue = UniqueShard()
    queue.subscribe(2, arguments=CELERY)
    lost, waiting = queue.call_many([1, 1])
    queue.settle(Outcome.BEGUN)
    queue.apply(c.SessionDown(WORKER))
    queue.subscribe(2, WORKER + 1, CELERY)
    assert [(each.id, each.ending) for each in queue.out] == [(lost, Ending.LOST)]
    queue.settle()
    assert queue.running == [waiting]


def test_duplicate_does_not_join_copy() -> None:
    queue = UniqueShard()
    first, _ = queue.call_many([1, 1], dedup_id="same")
    queue.subscribe(1)
    assert queue.running == [first]


@pytest.mark.parametrize("has_workers", [False, True])
def test_dead_letters_are_merged_only_in_queue_with_workers(has_workers: bool) -> None:
    queue = UniqueShard()
    queue.subscribe(0, arguments=CELERY if has_workers else None)
    letters = queue.call_many([1] * 3, kind=CallKind.DEAD)
    queue.subscribe(5, WORKER + 1)
    assert queue.running == (letters[:1] if has_workers else letters)


@pytest.mark.slow
@pytest.mark.parametrize("excess", [0, 1])
def test_copy_supersedes_call_beyond_its_limit(excess: int) -> None:
    queue = UniqueShard()
    *older, newest = queue.call_many([1] * (unique_queue.CALLS_PER_COPY_MAX + excess))
    queue.subscribe(1)
    fates = [queue.fate(id) for id in older]
    assert queue.running == [newest]
    assert fates.count((Ending.DELETED, SUPERSEDED)) == excess
    assert fates.count(merged_into(newest)) == len(older) - excess


@pytest.mark.parametrize("excess", [0, 1])
def test_queue_supersedes_call_beyond_joined_limit(
    excess: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unique_queue, "JOINED_MAX", 6)
    queue = UniqueShard()
    calls = queue.call_many([1] * 4 + [2] * (4 + excess))
    assert [queue.fate(id) for id in calls if queue.fate(id)] == [
        (Ending.DELETED, SUPERSEDED)
    ] * excess
    queue.subscribe(2)
    assert queue.running == [calls[3], calls[-1]]


def test_calls_beyond_merged_limit_are_superseded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pending, "MERGED_MAX", 2)
    queue = UniqueShard()
    *older, newest = queue.call_many([1] * 4)
    queue.subscribe(1)
    expected = [merged_into(newest), merged_into(newest), (Ending.DELETED, SUPERSEDED)]
    assert [queue.fate(id) for id in older] == expected


@pytest.mark.parametrize("level", [36, 37])
def test_revoked_group_member_is_finalized_at_its_delivery_limit(level: int) -> None:
    queue = UniqueShard(level, delivery_limit=0)
    queue.subscribe(1)
    id = queue.call(None, is_awaited=True)
    queue.apply(c.Revoke(*queue.head(PUBLISHER), (id,)), c.SessionDown(WORKER))
    assert queue.fate(id) == (Ending.WITHDRAWN, "")
