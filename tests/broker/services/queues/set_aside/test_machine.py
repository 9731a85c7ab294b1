"""Tests of paused and declined tasks in a queue's state machine."""

import pytest

from broker.services.queues.set_aside import commands
from broker.wire import commands as c
from broker.wire.key_limits import KeyLimits
from broker.wire.keys import KEY_LOGGED
from broker.wire.queues import Ending, MessageState
from broker.wire.set_aside import TASK_LOGGED
from tests.broker.services.queues.set_aside.harness import NEW, NEWER, OLD, AsideShard
from tests.broker.services.queues.unique.harness import PUBLISHER, QUEUE, merged_into

HOUR = 3_600_000
MAIL = {TASK_LOGGED: "mail"}


@pytest.fixture
def queue():
    return AsideShard()


@pytest.fixture
def paused(queue):
    """A queue with an idle worker, in which the task "mail" is paused."""
    queue.worker(NEW, 6)
    queue.pause()
    return queue


def is_back_on_fast_path(queue):
    return queue.queues.set_aside_in(QUEUE) is None


def test_declined_task_goes_to_other_version_without_counting_delivery(queue):
    queue.worker(OLD)
    queue.worker(OLD + 100, version=OLD)
    queue.worker(NEW)
    (id,) = queue.send()
    queue.decline(OLD)
    queue.wait(0)
    assert [(each.session, each.id, each.count) for each in queue.out] == [(NEW, id, 1)]
    assert not queue.is_last_delivery(id)
    queue.ack(NEW)
    assert is_back_on_fast_path(queue)


def test_task_waits_for_busy_worker_without_blocking_others(queue):
    queue.worker(NEW)
    queue.worker(OLD)
    _, declined = queue.send(2)
    queue.decline(OLD)
    queue.wait(HOUR)
    others = queue.send(3)
    assert (queue.ack(OLD), queue.waiting) == (others[0], {"routing": 1})
    assert queue.queues.demand(QUEUE, queue.now_ms) == 2
    queue.ack(NEW)
    assert queue.at(NEW) == [declined]


def test_task_goes_to_worker_of_lower_consumer_priority(queue):
    queue.worker(OLD, 5, priority=9)
    queue.worker(NEW, 5)
    (declined,) = queue.send()
    queue.decline(OLD)
    others = queue.send(2)
    assert (queue.at(NEW), queue.at(OLD)) == ([declined], others)


def test_each_version_is_tried_once_before_last_delivery(queue):
    for session in (OLD, NEW, NEWER):
        queue.worker(session)
    (id,) = queue.send()
    for session in (OLD, NEW, NEWER):
        assert not queue.is_last_delivery(id)
        queue.decline(session)
    assert queue.running == [id] and queue.is_last_delivery(id)


def test_task_waits_for_deploy_until_deadline(queue):
    queue.worker(OLD)
    (id,) = queue.send()
    queue.decline(OLD, HOUR)
    queue.wait(HOUR - 1)
    assert (queue.out, queue.waiting) == ([], {"unregistered": 1})
    assert queue.queues.demand(QUEUE, queue.now_ms) == 0
    due_ms = queue.shard.due_ms()
    assert queue.now_ms < due_ms <= queue.now_ms + HOUR // 8
    queue.wait(due_ms - queue.now_ms)
    assert queue.running == [id] and queue.is_last_delivery(id)


def test_released_last_delivery_does_not_restart_waiting_time(queue):
    queue.worker(OLD)
    (id,) = queue.send()
    queue.decline(OLD, HOUR)
    queue.wait(2 * HOUR)
    queue.settle(c.Outcome.RELEASE)
    assert queue.running == [id] and queue.is_last_delivery(id)


def test_task_outlasts_deadline_while_queue_has_no_worker(queue):
    queue.worker(OLD)
    (id,) = queue.send()
    queue.decline(OLD, 1000)
    queue.stop(OLD)
    queue.wait(HOUR)
    assert queue.queues.demand(QUEUE, queue.now_ms) == 1
    queue.worker(NEW)
    queue.wait(0)
    assert queue.at(NEW) == [id] and not queue.is_last_delivery(id)


def test_waiting_keeps_delivery_count_priority_and_expiry(queue):
    queue.worker(OLD)
    (id,) = queue.send(priority=5, ttl_ms=5000)
    queue.settle(c.Outcome.REQUEUE)
    queue.decline(OLD, HOUR)
    seen = queue.queues.message_state(QUEUE, id)
    assert (seen.state, seen.set_aside) == (MessageState.SCHEDULED, "unregistered")
    assert (seen.priority, seen.count, queue.shard.due_ms()) == (5, 1, 6000)
    queue.worker(NEW)
    assert queue.take(NEW).count == 2


def test_routed_tasks_obey_limits_of_their_fairness_keys():
    queue = AsideShard(limits=KeyLimits(running_per_key=1))
    queue.worker(OLD, 10)
    busy = [queue.send(**{KEY_LOGGED: "a"})[0] for _ in range(3)]
    (other,) = queue.send(**{KEY_LOGGED: "b"})
    for _ in range(4):
        queue.decline(OLD, HOUR)
    queue.worker(NEW, 10)
    assert (sorted(queue.at(NEW)), queue.at(OLD)) == ([busy[0], other], [])


@pytest.mark.parametrize("limit", ["LISTS_MAX", "VERSIONS_MAX"])
def test_task_gets_last_delivery_beyond_limit(queue, monkeypatch, limit):
    monkeypatch.setattr(commands, limit, 1)
    queue.worker(OLD)
    queue.send(2)
    queue.decline(OLD, HOUR)
    queue.decline(OLD, HOUR)
    assert queue.waiting == {"unregistered": 2}
    queue.worker(NEW)
    queue.decline(NEW, HOUR)
    assert any(map(queue.is_last_delivery, queue.running))


def test_stale_decline_is_ignored(queue):
    queue.worker(OLD)
    (id,) = queue.send()
    stale = queue.out[0]
    queue.settle(c.Outcome.REQUEUE)
    queue.apply(queue.decline_command(stale, HOUR))
    assert (queue.running, queue.waiting) == ([id], {})


def test_paused_calls_wait_while_others_run_and_resume_in_order(paused):
    mails, others = paused.send(3, **MAIL), paused.send(2)
    assert (paused.running, paused.waiting) == (others, {"paused": 3})
    assert paused.queues.demand(QUEUE, paused.now_ms) == 0
    paused.resume()
    paused.wait(0)
    assert paused.running == others + mails
    assert is_back_on_fast_path(paused)


def test_leader_sets_aside_deliveries_and_ready_messages(queue):
    queue.worker(NEW)
    first, second, other = queue.send(3)
    queue.pause()
    token = queue.take(NEW).token
    queue.apply(c.SetAside(QUEUE, "mail", (second,)), c.SetAside(QUEUE, "mail", (first,), token))
    assert (queue.running, queue.waiting) == ([other], {"paused": 2})


def test_withheld_delivery_is_repeated_if_name_was_resumed_meanwhile(paused):
    (id,) = paused.send()
    token = paused.take(NEW).token
    paused.resume()
    paused.apply(c.SetAside(QUEUE, "mail", (id,), token))
    assert [(each.id, each.count) for each in paused.out] == [(id, 1)]


def test_gradual_resume_paces_backlog_but_not_new_calls(paused):
    backlog = paused.send(30, **MAIL)
    paused.resume(10)
    for step in range(10):
        assert paused.running == [backlog[step]]
        paused.ack(NEW)
        paused.wait(paused.shard.due_ms() - paused.now_ms)
    assert paused.now_ms == 2000
    (new,) = paused.send(**MAIL)
    assert (paused.running[-1], paused.waiting) == (new, {"resuming": 19})
    paused.wait(HOUR)  # the unused rate is not saved up
    assert paused.waiting == {"resuming": 18}
    paused.pause()
    paused.wait(HOUR)
    assert paused.waiting == {"paused": 18}


def test_gradual_resume_covers_backlog_that_no_worker_had_reached(queue):
    queue.pause()
    (id,) = queue.send(**MAIL)
    queue.resume(10)
    queue.worker(NEW)
    aside = queue.queues.set_aside_in(QUEUE)
    assert aside.withholds("mail", id)
    queue.apply(c.SetAside(QUEUE, "mail", (id,), queue.take(NEW).token))
    assert queue.running == [id] and not aside.withholds("mail", id)
    queue.ack(NEW)
    assert is_back_on_fast_path(queue)


def test_queue_without_workers_keeps_paused_calls_ready(queue):
    queue.pause()
    queue.send(**MAIL)
    assert queue.queues.tally(QUEUE).ready == 1


def test_paused_calls_can_be_revoked_purged_and_expire(paused):
    revoked, purged = paused.send(2, **MAIL)
    (expired,) = paused.send(ttl_ms=100, **MAIL)
    paused.apply(c.Revoke(*paused.head(PUBLISHER), (revoked,)))
    paused.wait(100)
    assert paused.waiting == {"paused": 1}
    paused.apply(c.Purge(*paused.head(PUBLISHER), QUEUE))
    fates = [paused.fate(id)[0] for id in (revoked, expired, purged)]
    assert (fates, paused.waiting) == ([Ending.WITHDRAWN, Ending.EXPIRED, Ending.PURGED], {})


def test_calls_of_paused_unique_task_keep_joining(paused):
    first = paused.call()
    paused.apply(c.SetAside(QUEUE, "mail", (first,), paused.take(NEW).token))
    second, newest = paused.call(), paused.call()
    assert (paused.out, paused.waiting) == ([], {"paused": 1})
    paused.resume(10)
    assert paused.running == [newest]
    assert paused.fate(first) == paused.fate(second) == merged_into(newest)
