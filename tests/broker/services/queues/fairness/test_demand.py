"""Tests that a queue's demand equals what a worker with unlimited capacity would receive."""

from collections.abc import Callable
from typing import Any

import pytest

from broker.services.queues.fairness import demand as demand_module
from broker.services.queues.fairness.demand import LOOKAHEAD_MS
from broker.services.queues.machine import QueueMachine
from broker.wire import commands as c
from broker.wire.key_limits import KeyLimits, Rate
from broker.wire.keys import KeySettings
from tests.broker.services.queues.fairness.harness import ABLE, QUEUE, OneQueue

HOUR_MS = 3_600_000


def demand(queue: OneQueue) -> int:
    return queue.shard[QueueMachine].view.demand(QUEUE, queue.now_ms)


def change_key(settings: KeySettings | None = None, hold_ms: int | None = None) -> Any:
    return lambda queue: queue.apply(c.KeyChange(*queue.head(), QUEUE, "a", settings, hold_ms))


CASES: dict[str, tuple[dict[str, Any], Callable[[OneQueue], object] | None, int]] = {
    "no limit": ({}, None, 10),
    "paused": ({"paused": True}, None, 0),
    "running": ({"limits": KeyLimits(running=4)}, None, 4),
    "running-per-key": ({"limits": KeyLimits(running_per_key=2)}, None, 5),
    "rate": ({"limits": KeyLimits(rate=Rate(3, HOUR_MS))}, None, 3),
    "rate-per-key": ({"limits": KeyLimits(rate_per_key=Rate(2, HOUR_MS))}, None, 5),
    "held key": ({}, change_key(hold_ms=HOUR_MS), 4),
    "running of one key": ({}, change_key(KeySettings(running=2)), 6),
    "rate of one key": ({}, change_key(KeySettings(rate=Rate(3, HOUR_MS))), 7),
}


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("already_running", [0, 1])
def test_demand_equals_deliveries_to_unlimited_worker(case: str, already_running: int) -> None:
    settings, prepare, expected = CASES[case]
    queue = OneQueue(**settings)
    queue.publish("aaaaaabbb-")
    if prepare is not None:
        prepare(queue)
    queue.subscribe(already_running)
    assert len(queue.out) + demand(queue) == expected
    queue.apply(*(c.Subscribe(*queue.head(), consumer, QUEUE, 6) for consumer in (2, 3)))
    assert (len(queue.out), demand(queue)) == (expected, 0)


@pytest.mark.parametrize(("running_per_key", "expected"), [(None, 9), (1, 4)])
def test_demand_is_overestimated_only_for_keys_with_smaller_backlogs(
    running_per_key: int | None, expected: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(demand_module, "EXACT_KEYS_MAX", 1)
    queue = OneQueue(limits=KeyLimits(running_per_key=running_per_key))
    queue.publish("aaabbccdd")
    assert demand(queue) == expected


def test_throttled_queue_needs_one_worker_shortly_before_next_task_may_start() -> None:
    queue = OneQueue(limits=KeyLimits(rate=Rate(2, HOUR_MS)))
    queue.publish("-----")
    queue.subscribe(2)
    queue.work_off()
    queue.apply(c.Unsubscribe(*queue.head(), 1))
    seen = []
    for step_ms in (HOUR_MS - LOOKAHEAD_MS - 1, 1, LOOKAHEAD_MS):
        queue.wait(step_ms)
        seen.append(demand(queue))
    assert seen == [0, 1, 2]


def test_single_active_consumer_needs_one_worker() -> None:
    queue = OneQueue(single_active=True)
    queue.publish("-----")
    assert demand(queue) == 1
    queue.subscribe(2)
    assert demand(queue) == 0


@pytest.mark.parametrize("paused", [False, True])
def test_purged_tasks_need_one_worker_until_finalized(paused: bool) -> None:
    queue = OneQueue(paused=paused)
    queue.apply(c.EndsBegin())
    queue.publish("---", key=5)
    queue.apply(c.Purge(*queue.head(), QUEUE))
    ids = tuple(queue.keys)
    queue.apply(c.EndsSort(vhost="", name="", ids=ids, ends=(b"",) * 3, awaited=ids))
    assert demand(queue) == 1
    queue.apply(c.Subscribe(*queue.head(), 1, QUEUE, 1, arguments=ABLE))
    assert queue.work_off() == "---"
    assert demand(queue) == 0
