"""Tests for calls of a unique task that have their caller's own ETA."""

import pytest

from broker.wire import commands as c
from broker.wire.queues import Ending
from tests.broker.services.queues.unique.harness import PUBLISHER, QUEUE, UniqueShard, merged_into


@pytest.fixture
def queue():
    return UniqueShard()


def call_in(queue, delay_ms, **how):
    return queue.call(not_before_ms=queue.now_ms + delay_ms, joins_when_due=True, **how)


def runs_by_time(queue, until_ms):
    queue.subscribe(2)
    runs = {}
    for ms in range(0, until_ms + 1, 10):
        if queue.out:
            runs[ms] = queue.settle()
        queue.wait(10)
    return runs


@pytest.mark.parametrize("delays", [(0, 50), (50, 0), (50, 20, 80)])
def test_each_call_runs_at_its_own_eta(queue, delays):
    calls = {delay: call_in(queue, delay) for delay in delays}
    assert runs_by_time(queue, 100) == calls


@pytest.mark.parametrize("delays", [(0, 50), (50, 0), (20, 50, 30), (50, 50, 50)])
def test_due_calls_are_merged_into_the_last_one_sent(queue, delays):
    *older, newest = (call_in(queue, delay) for delay in delays)
    queue.wait(50)
    assert runs_by_time(queue, 10) == {0: newest}
    assert {queue.fate(id) for id in older} == {merged_into(newest)}


def test_due_call_waits_for_the_run_in_flight(queue):
    queue.subscribe(2)
    later, first = call_in(queue, 50), call_in(queue, 0)
    queue.wait(50)
    assert queue.running == [first]
    queue.settle()
    assert queue.running == [later]


def test_call_joins_a_copy_that_becomes_due_in_the_same_step(queue):
    later, debounced = call_in(queue, 20), call_in(queue, 0, debounce=(30, 50))
    queue.wait(30)
    assert runs_by_time(queue, 10) == {0: debounced}
    assert queue.fate(later) == merged_into(debounced)


@pytest.mark.parametrize("delays", [(50, 0), (0, 50)])
def test_requeued_call_and_due_call_run_with_the_newer_arguments(queue, delays):
    queue.subscribe(2)
    older, newer = (call_in(queue, delay, called_ms=at) for at, delay in enumerate(delays, 1))
    queue.wait(50)
    queue.settle(c.Outcome.REQUEUE)
    assert (queue.running, queue.fate(older)) == ([newer], merged_into(newer))


def test_calls_are_debounced_from_their_eta(queue):
    calls = [call_in(queue, delay, debounce=(30, 50)) for delay in (20, 40, 60, 80)]
    assert runs_by_time(queue, 150) == {70: calls[2], 110: calls[3]}


def test_woken_call_runs_without_quiet_period(queue):
    later = call_in(queue, 500, debounce=(30, 50))
    queue.apply(c.Wake(*queue.head(PUBLISHER), QUEUE, (later,)))
    assert runs_by_time(queue, 50) == {0: later}


def test_revoked_call_leaves_the_others(queue):
    revoked, other = call_in(queue, 20), call_in(queue, 40)
    queue.apply(c.Revoke(*queue.head(PUBLISHER), (revoked,)))
    assert runs_by_time(queue, 50) == {40: other}
    assert queue.fate(revoked) == (Ending.WITHDRAWN, "")


def test_requests_do_not_affect_a_call_that_is_being_moved(queue):
    later = call_in(queue, 20, debounce=(30, 50))
    queue.apply(c.Move(*queue.head(PUBLISHER), QUEUE, (later,), "", "missing"))
    queue.apply(c.Revoke(*queue.head(PUBLISHER), (later,)))
    queue.apply(c.Wake(*queue.head(PUBLISHER), QUEUE, (later,)))
    queue.apply(c.Transferred((), (1,)))
    assert runs_by_time(queue, 60) == {50: later}


def test_call_from_an_older_log_joins_immediately(queue):
    later, now = queue.call(not_before_ms=queue.now_ms + 50), queue.call()
    assert runs_by_time(queue, 50) == {0: now}
    assert queue.fate(later) == merged_into(now)
