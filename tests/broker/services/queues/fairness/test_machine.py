"""Tests for fairness keys in combination with other queue features, and for key cleanup."""

import pytest

from broker.errors import Code
from broker.services.queues.fairness import scheduler as turns_module
from broker.services.queues.machine import DUE_MAX
from broker.wire import commands as c
from broker.wire.commands import Outcome
from broker.wire.key_limits import KeyLimits, Rate
from broker.wire.keys import KeySettings
from broker.wire.queues import AWAITED
from broker.wire.settings import Overflow
from tests.broker.services.queues.fairness.harness import ABLE, QUEUE, OneQueue


def test_new_key_is_served_next_then_keys_alternate() -> None:
    queue = OneQueue()
    queue.subscribe(1)
    queue.publish("aaaaa")
    queue.publish("bbc")
    assert queue.work_off() == "abcabaaa"


def test_messages_without_key_share_one_fairness_key() -> None:
    queue = OneQueue()
    queue.subscribe(2)
    queue.publish("-----")
    assert queue.scheduler is None
    queue.publish("a")
    assert queue.work_off() == "--a---"
    assert queue.scheduler is None, "the queue is back on the fast path"


def test_workers_are_shared_by_weight() -> None:
    queue = OneQueue()
    queue.apply(c.KeyChange(*queue.head(), QUEUE, "a", KeySettings(weight=3)))
    queue.publish("a" * 20 + "b" * 20)
    queue.subscribe(4)
    for _ in range(10):
        assert queue.running == "aaab"
        queue.settle()


def test_rate_window_opens_when_task_start_is_reported() -> None:
    queue = OneQueue(limits=KeyLimits(rate=Rate(1, 1000)))
    queue.subscribe(5)
    queue.publish("--")
    queue.wait(5000)
    assert len(queue.out) == 1 and queue.shard.due_ms() is None
    (first,) = queue.out
    queue.apply(c.Start(*queue.head(), QUEUE, first.id, first.token))
    assert queue.shard.due_ms() == queue.now_ms + 100 + 1000, "the margin, and the window"
    queue.wait(40)
    queue.settle()
    assert queue.shard.due_ms() == queue.now_ms + 1000, "finishing cuts the margin short"
    queue.wait(999)
    assert not queue.out
    queue.wait(1)
    assert len(queue.out) == 1


def test_start_of_earlier_delivery_does_not_open_rate_window() -> None:
    queue = OneQueue(limits=KeyLimits(rate=Rate(1, 1000)))
    queue.subscribe(5)
    queue.publish("--")
    (first,) = queue.out
    queue.settle(Outcome.RELEASE)
    assert [each.id for each in queue.out] == [first.id]
    queue.apply(c.Start(*queue.head(), QUEUE, first.id, first.token))
    queue.wait(5000)
    assert len(queue.out) == 1


def test_released_message_keeps_scheduling_position_of_its_key() -> None:
    queue = OneQueue()
    queue.publish("aabb")
    queue.subscribe(1)
    assert queue.settle(Outcome.RELEASE) == "a"
    assert queue.work_off() == "abab"


def test_key_is_forgotten_when_its_rate_window_ends() -> None:
    queue = OneQueue(limits=KeyLimits(rate_per_key=Rate(1, 1000)))
    queue.subscribe(5)
    queue.publish("a")
    queue.settle()
    queue.wait(999)
    assert queue.scheduler is not None and list(queue.scheduler.by_name) == ["a"]
    queue.wait(1)
    assert not queue.scheduler.by_name and queue.shard.due_ms() is None


def test_finalization_ignores_limits_and_does_not_count_toward_them() -> None:
    queue = OneQueue(limits=KeyLimits(running=1, rate=Rate(2, 1000), rate_per_key=Rate(2, 1000)))
    queue.subscribe(5)
    queue.publish("a")
    queue.publish("aaa", key=AWAITED | 5)
    queue.publish("a")
    queue.apply(c.KeyChange(*queue.head(), QUEUE, "a", hold_ms=10))
    queue.apply(c.Revoke(*queue.head(), (5,)))
    assert [bool(each.ending) for each in queue.out] == [False, True, True, True]
    queue.wait(10)
    assert queue.work_off() == "aaaaa"


def test_purged_and_lost_tasks_are_finalized_despite_limits() -> None:
    queue = OneQueue(limits=KeyLimits(running=1, rate=Rate(1, 1000)))
    queue.apply(c.EndsBegin(), c.Subscribe(*queue.head(9), 1, QUEUE, 1, arguments=ABLE))
    for number, key in enumerate("aab"):
        queue.publish(key, key=number)
    lost, *purged = queue.keys
    queue.apply(c.Settle(*queue.head(9), QUEUE, Outcome.BEGUN, (queue.out.pop().id,)))
    queue.apply(c.Purge(*queue.head(), QUEUE), c.SessionDown(9))
    queue.apply(c.EndsSort("", "", tuple(purged), (b"", b""), tuple(purged)))
    queue.apply(c.Subscribe(*queue.head(), 1, QUEUE, 5, arguments=ABLE))
    assert sorted(each.id for each in queue.out if each.ending) == [lost, *purged]
    assert queue.scheduler is not None and queue.scheduler.running_count == 0
    first = queue.out.pop(0)
    queue.apply(c.Hold(*queue.head(), QUEUE, first.id, first.token, 5000))
    assert len(queue.work_off()) == 3
    assert not queue.scheduler.by_name and len(queue.scheduler.starts.times) == 1


def test_full_queue_drops_from_key_with_largest_backlog() -> None:
    queue = OneQueue(length_max=4)
    queue.publish("b" + "a" * 9)
    queue.subscribe(1)
    assert queue.work_off() == "baaa"


@pytest.mark.parametrize("arrives", [True, False])
def test_dead_letter_keeps_its_key_until_transferred(arrives: bool) -> None:
    queue = OneQueue(dead_exchange="dead")
    queue.subscribe(1)
    queue.publish("a")
    (id,) = queue.keys
    queue.settle(Outcome.DROP)
    queue.apply(c.Purge(*queue.head(), QUEUE))
    queue.apply(c.Transferred((1,), ()) if arrives else c.Transferred((), (1,)))
    queue.apply(c.Wake(*queue.head(), QUEUE, (id,)))
    if arrives:
        assert queue.scheduler is None
    else:
        assert queue.scheduler is not None and queue.scheduler.running[id].key.name == "a"


def _undeliverable() -> tuple[OneQueue, int]:
    """Return a queue and the ID of its poison task (key "a"), which is pending finalization."""
    queue = OneQueue(delivery_limit=0)
    queue.apply(c.EndsBegin(), c.Subscribe(*queue.head(9), 1, QUEUE, 1, arguments=ABLE))
    queue.publish("a", key=5)
    queue.apply(c.SessionDown(9))
    return queue, queue.out.pop().id


def test_poison_task_keeps_its_key_while_parked() -> None:
    queue, id = _undeliverable()
    queue.apply(c.Purge(*queue.head(), QUEUE))
    queue.apply(c.Subscribe(*queue.head(), 1, QUEUE, 1, arguments=ABLE))
    queue.settle()
    queue.apply(c.KeyChange(*queue.head(), QUEUE, "a", hold_ms=10))
    queue.apply(c.Wake(*queue.head(), QUEUE, (id,)))
    assert not queue.out
    queue.wait(10)
    assert queue.work_off() == "a" and queue.scheduler is None


@pytest.mark.parametrize("is_given_up", [True, False])
def test_task_removed_before_finalization_leaves_no_key(is_given_up: bool) -> None:
    queue, id = _undeliverable()
    given_up = c.EndsForget("", "", queue.now_ms, has_queue=False)
    queue.apply(given_up if is_given_up else c.Remove(*queue.head(), QUEUE, (id,)))
    assert queue.scheduler is None


def test_rejected_publish_keeps_its_key_while_parked() -> None:
    queue = OneQueue(length_max=1, overflow=Overflow.REJECT_PUBLISH_DLX, dead_exchange="nowhere")
    queue.publish("-a")
    queue.apply(c.Transferred((), (1,)))
    queue.subscribe(5)
    queue.apply(c.Wake(*queue.head(), QUEUE, tuple(queue.keys)))
    assert queue.scheduler is not None
    assert [each.key.name for each in queue.scheduler.running.values()] == ["", "a"]


def test_zero_ttl_message_is_delivered_only_within_limits() -> None:
    queue = OneQueue(ttl_ms=0, limits=KeyLimits(running_per_key=1))
    queue.subscribe(5)
    queue.publish("aab--")
    assert queue.work_off() == "ab-"


@pytest.mark.slow
def test_expired_holds_beyond_batch_limit_are_lifted_in_next_log_entry() -> None:
    queue, names = OneQueue(), [str(n) for n in range(DUE_MAX + 5)]
    queue.apply(*(c.KeyChange(*queue.head(), QUEUE, name, hold_ms=10) for name in names))
    queue.publish(names[-1:])
    queue.subscribe(1)
    queue.wait(10)
    assert not queue.out and queue.shard.due_ms() == queue.now_ms
    queue.wait(0)
    assert queue.out


def test_keys_per_queue_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(turns_module, "KEYS_PER_QUEUE_MAX", 2)
    queue = OneQueue()
    answers = queue.publish("abca-")
    answers += queue.apply(c.KeyChange(*queue.head(), QUEUE, "c", KeySettings(weight=2)))
    codes = [getattr(each, "code", None) for each in answers]
    assert codes == [None, None, Code.RESOURCE_EXHAUSTED, None, None, Code.RESOURCE_EXHAUSTED]
    assert "use fewer keys" in answers[2].text
