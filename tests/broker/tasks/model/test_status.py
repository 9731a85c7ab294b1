"""Tests for deriving a task's status from its messages, stored result and runs."""

import time
from datetime import UTC, datetime
from itertools import permutations
from zoneinfo import ZoneInfo

import pytest
import time_machine

from broker.tasks.model import status
from broker.tasks.model.dead_letters import QueueUse
from broker.tasks.model.status import (
    Status,
    celery_state_name,
    decide,
    run_evidence,
)
from broker.tasks.workflow import views
from broker.wire.queues import FAILED_TASKS, Ending, MessageView
from broker.wire.task_ends import REQUEUE_ERRORS, STATE_NAMES

PAST, FUTURE = "1970-01-01T00:00:01+00:00", "2100-01-01T00:00:00+00:00"
CONSUMED = QueueUse(has_consumers=True)


def result_evidence(meta):
    return status.result_evidence(meta, time.time())


def message(
    state="ready", sent_ms=5000, *, queue="celery", use=CONSUMED, is_running=False, **fields
):
    place = {"queue": queue, "id": 1, "state": state, "exchange": "", "routing_key": queue}
    sizes = {"priority": 0, "deliveries": 0, "bytes": 0, "age_ms": 9000 - sent_ms}
    view = MessageView(**place, **sizes, published_ms=sent_ms, **fields)
    return status.message_evidence(view, lambda _: use, is_running=is_running)


def result(state, sent_ms=5000):
    return result_evidence(
        {"status": state, "raftmq_run": [sent_ms, 1 if sent_ms == 5000 else 2, 0]}
    )


def run(state, sent_ms=5000, ended_ms=8000):
    return run_evidence(state, sent_ms, ended_ms)


MOVED = {"queue": "letters", "deaths": [{"queue": "celery"}]}
DELAYED = {"queue": "work", "deaths": [{"queue": "delay", "reason": "expired"}]}
CASES = {
    "nothing": ([], Status.UNKNOWN),
    "waiting": ([message()], Status.QUEUED),
    "replaced by a failed chord": (
        [run("failure", None, 5500), run("ignored")],
        Status.FAILED,
    ),
    "chord repaired quickly": ([run("failure", None, 5500), run("success")], Status.SUCCEEDED),
    "body id used again": ([run("success"), run("failure", None, 9000)], Status.FAILED),
    "prefetched": ([message("checked_out")], Status.RESERVED),
    "waits for its ETA": ([message("checked_out", headers={"eta": FUTURE})], Status.SCHEDULED),
    "begun": ([message("checked_out", running=True)], Status.RUNNING),
    "reported": ([message("checked_out", is_running=True)], Status.RUNNING),
    "custom state": ([message("checked_out"), result("PROGRESS")], Status.RUNNING),
    "revoked after its start": (
        [message("checked_out", revoked_in_flight=True), result("STARTED")],
        Status.RUNNING,
    ),
    "all calls expired": (
        [message(calls=2, expires_ms=8000, headers={"expires": "1970-01-01T00:00:06Z"})],
        Status.REVOKED,
    ),
    "another call expires later": (
        [message(calls=2, expires_ms=9500, headers={"expires": "1970-01-01T00:00:06Z"})],
        Status.QUEUED,
    ),
    "started in an earlier run": ([message("checked_out"), result("STARTED", 1)], Status.RESERVED),
    "result before the ack": ([message("checked_out"), result("SUCCESS")], Status.SUCCEEDED),
    "inexact publish time": ([message("checked_out", 5900), result("FAILURE")], Status.FAILED),
    "state set by the caller": (
        [message("checked_out"), result_evidence({"status": "SENT"})],
        Status.RESERVED,
    ),
    "finished while it was read": ([message(), run("failure", ended_ms=9001)], Status.FAILED),
    "ignored result": ([run("success")], Status.SUCCEEDED),
    "no history": ([result("FAILURE")], Status.FAILED),
    "retry waits": ([message(sent_ms=7000), result("RETRY"), run("retry")], Status.QUEUED),
    "retry recorded last": ([run("retry", 5000, 8500), run("success", 7000)], Status.SUCCEEDED),
    "crashed and requeued": ([message(), run("crashed")], Status.QUEUED),
    "resumed with a lower publish time": (
        [run("interrupted", 5000, 6000), run("success", 4900), result("SUCCESS", 4900)],
        Status.SUCCEEDED,
    ),
    "held, then run with a lower publish time": (
        [run("hold", 5000, 6000), run("success", 4900)],
        Status.SUCCEEDED,
    ),
    "redelivered with a lower publish time": (
        [run("crashed", 5000, 6000), run("failure", 4900)],
        Status.FAILED,
    ),
    "id sent again": ([message(), result("SUCCESS", 1), run("success", 1, 2)], Status.QUEUED),
    "reused id lost": ([result("SUCCESS", 1), run("success", 1, 2), run("lost")], Status.LOST),
    "lost, not finalized": ([message(lost=True)], Status.LOST),
    "lost after its result": ([message(lost=True), result("SUCCESS")], Status.SUCCEEDED),
    "lost and finalized": ([result("FAILURE"), run("lost")], Status.LOST),
    "success after a false loss": ([result("SUCCESS"), run("lost")], Status.SUCCEEDED),
    "revoked part of a group": ([message(revoked=True)], Status.REVOKED),
    "expired in its queue": ([message(headers={"expires": PAST})], Status.REVOKED),
    "not expired yet": ([message(headers={"expires": FUTURE})], Status.QUEUED),
    "purged": ([status.removal_evidence(Ending.PURGED)], Status.REVOKED),
    "merged": ([result("SUCCESS"), run("merged")], Status.MERGED),
    "own state, then Ignore": ([result("FAILURE"), run("ignored")], Status.FAILED),
    "parked": ([message("parked"), result("FAILURE"), run("lost")], Status.DEAD),
    "parked and sent back": ([message(), result("FAILURE"), run("lost")], Status.QUEUED),
    "kept copy": ([message(sent_ms=8000, queue=FAILED_TASKS), run("failure")], Status.FAILED),
    "only a copy": ([message(**MOVED, use=QueueUse())], Status.DEAD),
    "out of a delay queue": ([message(**DELAYED, use=QueueUse(had_workers=True))], Status.QUEUED),
    "dead letter with a consumer": ([message(**MOVED)], Status.QUEUED),
}


@pytest.mark.parametrize(("evidence", "expected"), CASES.values(), ids=CASES)
def test_status_is_independent_of_evidence_order(evidence, expected):
    assert {decide(order).status for order in permutations(evidence)} == {expected}


@pytest.mark.parametrize(
    ("found", "stored", "spelling"),
    [
        (Status.LOST, None, "LOST"),
        (Status.LOST, "FAILURE", "FAILURE"),
        (Status.LOST, "SUCCESS", "LOST"),
        (Status.QUEUED, "FAILURE", "QUEUED"),
        (Status.IGNORED, "ARCHIVED", "ARCHIVED"),
        (Status.IGNORED, "STARTED", "IGNORED"),
        (Status.RUNNING, None, "STARTED"),
        (Status.MERGED, "SUCCESS", "SUCCESS"),
    ],
)
def test_celery_style_status_agrees_with_matching_result(found, stored, spelling):
    assert celery_state_name(found, stored) == spelling


def test_history_and_timeline_states_match_status_enum():
    spelled = {*STATE_NAMES, *REQUEUE_ERRORS, *views.IN_QUEUES, Status.UNKNOWN}
    of_steps = {Status.NOT_SENT, Status.NOT_RUN, Status.REPLACED, Status.TRIGGERED}
    assert spelled == set(Status) - of_steps


@pytest.mark.parametrize("date_done", ["1970-01-02T00:00:00Z", "1970-01-02T01:00:00+01:00"])
def test_result_from_other_backend_is_dated_by_date_done(date_done):
    assert result_evidence({"status": "SUCCESS", "date_done": date_done}).sent_ms == 86_400_000


@pytest.mark.parametrize("zone", ["America/New_York", "Asia/Tokyo"])
def test_naive_date_done_is_not_read_as_a_future_time(zone):
    now = datetime(2026, 1, 1, 12, tzinfo=ZoneInfo(zone))
    with time_machine.travel(now, tick=False):
        for stored in (now, now.astimezone(UTC)):
            meta = {"status": "FAILURE", "date_done": stored.replace(tzinfo=None)}
            assert result_evidence(meta).sent_ms == now.timestamp() * 1000
