"""Derives the status of a task. All interfaces show this status, each with its own names.

    SCHEDULED --due--> QUEUED --delivered--> RESERVED --started--> RUNNING --> SUCCEEDED
        |               |  ^                    |                   |  |       FAILED, EXPECTED
        |               |  '---- RETRYING, CRASHED <----------------'  '-----> REJECTED
        |               |                       |                              IGNORED
        '---------------+-----------------------+--> REVOKED, MERGED           LOST
                        '--> DEAD, until an operator redrives it               REVOKED

There are three kinds of evidence: the task's messages, its stored result and its runs in the
history. Any of them may be missing, or left over from an earlier use of the same task id.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from enum import Enum, StrEnum
from typing import Any, Final, NamedTuple

from broker.tasks.model.dead_letters import UseOf, death_reason, is_dead_letter, is_dead_place
from broker.tasks.model.headers import eta_ms, has_expired
from broker.wire.queues import UNROUTABLE_TASKS, Ending, MessageView


class Status(StrEnum):
    """The status of a task. The values are the names used in the history and the timeline."""

    RUNNING = "running"
    RESERVED = "held"  #: delivered to a worker, but not known to have started
    QUEUED = "waiting"
    SCHEDULED = "scheduled"
    DEAD = "dead"  #: a dead letter
    RETRYING = "retry"  #: the last run requested a retry, but no message for it was found
    CRASHED = "crashed"  #: like RETRYING, but because the last run's process crashed
    INTERRUPTED = "interrupted"  #: like RETRYING, but the last run stopped at a checkpoint
    HOLD = "hold"  #: like RETRYING, but the last run raised `Hold`
    SUCCEEDED = "success"
    FAILED = "failure"
    EXPECTED = "expected"  #: failed with an exception that the task declares in `throws`
    REJECTED = "rejected"  #: raised `Reject`, or the worker cannot find or decode the task
    LOST = "lost"  #: its process or worker was lost
    REVOKED = "revoked"  #: also covers expired, purged, deleted and dropped tasks
    IGNORED = "ignored"
    MERGED = "merged"  #: deduplicated into another call
    UNKNOWN = "unknown"
    # Only the workflow that contains a task gives it one of the following.
    NOT_SENT = "not_sent"
    NOT_RUN = "not_run"  #: never sent, because an earlier step did not succeed
    REPLACED = "replaced"
    TRIGGERED = "triggered"  #: an errback that has no recorded run


class Source(Enum):
    MESSAGE = "message"
    COPY = "copy"  #: a dead-letter copy in another queue; the original message is gone
    RESULT = "result"
    RUN = "run"


class Evidence(NamedTuple):
    """One observation of a task's status. Times are Unix time in ms."""

    source: Source
    status: Status
    sent_ms: int = 0  #: when the related message was published; an upper bound for a result
    at_ms: int = 0  #: when the message was observed, or when the run finished
    message_id: int = 0  #: id of the related message, or 0 if unknown
    is_unsent: bool = False  #: a run that had no message
    may_have_started: bool = False  #: a revoked message that is still in flight


NO_EVIDENCE: Final = Evidence(Source.MESSAGE, Status.UNKNOWN)
RUN_FIELD: Final = "raftmq_run"
"""Field in RaftMQ backend results with the message's publish time, id and retry count."""
RETURNED_FIELD: Final = "raftmq_returned"
"""Result field that marks an outcome as stored after the task had ended, and not by its code.

It is true for a message's first call, and has the start time of a later one.
"""
CALL_FIELD: Final = "raftmq_call"
"""Names the call whose retry or replacement has stored a state."""
UNSENT_FIELD: Final = "raftmq_unsent"
"""Result field that marks a task that was never sent, but took on an earlier task's state."""

SLACK_MS: Final = 2000
"""Tolerance for comparing times. Publish times have about 1 s resolution, and clocks drift."""

_ORDER: Final = tuple(Status)
_UNFINISHED: Final = (
    Status.RUNNING,
    Status.RETRYING,
    Status.CRASHED,
    Status.INTERRUPTED,
    Status.HOLD,
    Status.UNKNOWN,
)
_NEVER: Final = 1 << 62


def decide(evidence: Iterable[Evidence]) -> Evidence:
    """Return the observation (message, result or run) that determines the task's status.

    The caller must have read the task's messages first and its history last.
    """
    found: dict[Source, list[Evidence]] = {source: [] for source in Source}
    for each in evidence:
        found[each.source].append(each)
    # Sort by publish time first, because a retry can finish before its predecessor is recorded.
    runs = sorted(found[Source.RUN], key=lambda run: (run.sent_ms, run.at_ms))
    runs = [run for run in runs if not (_is_repaired(run, runs) or _is_repeated(run, runs))]
    last_run = runs[-1] if runs else None
    result = next(iter(found[Source.RESULT]), None)
    if result is not None and last_run is not None and _precedes(result, last_run):
        result = None
    messages = [each for each in found[Source.MESSAGE] if not _is_finished(each, result, runs)]
    if messages:
        message = min(messages, key=lambda each: (_ORDER.index(each.status), -each.sent_ms))
        is_on_worker = message.status is Status.RESERVED or message.may_have_started
        if is_on_worker and result and result.status is Status.RUNNING:
            return result if _covers(result, message) else message
        return message
    if result is not None and _is_final(result) and not _explains(last_run, result):
        return result
    if last_run is not None and _is_final(last_run):
        return last_run
    return next(iter(found[Source.COPY]), last_run or result or NO_EVIDENCE)


def _is_final(evidence: Evidence) -> bool:
    return evidence.status not in _UNFINISHED


def _is_repaired(run: Evidence, runs: list[Evidence]) -> bool:
    """Return whether `run` records a chord failure that has since been repaired.

    This is the case if `run` records that the chord's body was never sent, and the body has a later
    run. Publish times are too coarse to show which run is later. Ignored runs do not count, because
    they may belong to the task that the chord replaced.
    """
    return run.is_unsent and any(
        each.at_ms > run.at_ms and each.status is not Status.IGNORED for each in runs
    )


def _is_repeated(run: Evidence, runs: list[Evidence]) -> bool:
    """Return whether a requeued run has a successor, whose estimated publish time may be lower."""
    is_requeued = run.status in (Status.CRASHED, Status.INTERRUPTED, Status.HOLD)
    return is_requeued and any(each.at_ms > run.at_ms for each in runs)


def _precedes(result: Evidence, run: Evidence) -> bool:
    """Return whether a stored result is left over from an earlier use of the run's task id."""
    return result.sent_ms + (0 if result.message_id else SLACK_MS) < run.sent_ms


def _covers(result: Evidence, message: Evidence) -> bool:
    """Return whether a result was produced by this message or a later one."""
    if result.message_id and message.message_id:
        is_later = result.sent_ms > message.sent_ms + SLACK_MS
        return is_later or result.message_id == message.message_id
    has_run = message.status in (Status.RUNNING, Status.RESERVED, Status.LOST)
    slack_ms = SLACK_MS if has_run or message.may_have_started else 0
    return result.sent_ms + slack_ms >= message.sent_ms


def _is_finished(message: Evidence, result: Evidence | None, runs: list[Evidence]) -> bool:
    """Return whether a task has finished, even though its message was found in a queue."""
    is_stored = result is not None and _is_final(result) and _covers(result, message)
    if is_stored and result is not None and result.status is Status.SUCCEEDED:
        return True
    if message.status is Status.DEAD:
        return False
    own = [run for run in runs if _is_final(run) and abs(run.sent_ms - message.sent_ms) < SLACK_MS]
    if own:  # if the run finished before the message was seen, the task was sent again
        return max(run.at_ms for run in own) >= message.at_ms
    return is_stored


def _explains(run: Evidence | None, result: Evidence) -> bool:
    """Return whether a run describes the same outcome as a result, with a more precise state."""
    if run is None:
        return False
    reasons = (Status.EXPECTED, Status.LOST, Status.REJECTED, Status.REVOKED)
    is_reason = result.status is Status.FAILED and run.status in reasons
    return is_reason or run.status in (result.status, Status.MERGED)


# --- evidence -----------------------------------------------------------------------------

_BY_MESSAGE_STATE: Final = {
    "checked_out": Status.RESERVED,
    "ready": Status.QUEUED,
    "departing": Status.QUEUED,
    "scheduled": Status.SCHEDULED,
    "parked": Status.DEAD,
}
_BY_RESULT_STATE: Final = {
    "SUCCESS": Status.SUCCEEDED,
    "FAILURE": Status.FAILED,
    "REVOKED": Status.REVOKED,
    "REJECTED": Status.REJECTED,
    "IGNORED": Status.IGNORED,
    "RETRY": Status.RETRYING,
    "STARTED": Status.RUNNING,
}


def message_evidence(message: MessageView, use_of: UseOf, *, is_running: bool = False) -> Evidence:
    """Return the task status implied by one of the task's messages.

    Args:
        message: The message.
        use_of: Looks up its queue.
        is_running: Whether `in_flight.running_tasks` includes it.
    """
    now_ms, source = message.published_ms + message.age_ms, Source.MESSAGE
    # A held message is stored as a scheduled one, but it does not wait for a time.
    status = Status.QUEUED if message.held else _BY_MESSAGE_STATE[message.state]
    is_copy = status is not Status.DEAD and is_dead_letter(message, use_of)
    is_waiting = status in (Status.QUEUED, Status.SCHEDULED) and not (is_copy and message.deaths)
    if message.lost:
        status = Status.LOST
    elif message.running or is_running:
        status = Status.RUNNING
    elif message.revoked or message.revoked_in_flight or (is_waiting and has_expired(message)):
        status = Status.REVOKED  # the message stays until a worker discards it
    elif status is Status.RESERVED and (eta_ms(message) or 0) > now_ms:
        status = Status.SCHEDULED
    elif is_copy:
        source, status = Source.COPY, Status.DEAD
    evidence = Evidence(source, status, message.published_ms, now_ms, message.id)
    return evidence._replace(may_have_started=message.revoked_in_flight)


def message_reason(message: MessageView, status: Status) -> str:
    """Return why a message gives its task this status, or "" if that needs no explanation."""
    if status is Status.REVOKED:
        if message.revoked:
            return message.reason or "revoked"
        return "revoked" if message.revoked_in_flight else "expired"
    if status is Status.DEAD:
        return "unroutable" if message.queue == UNROUTABLE_TASKS else death_reason(message)
    return message.held_text if message.held else message.reason


def location_evidence(queue: str, state: str) -> Evidence:
    """Return the task status implied by a message when only its queue and state are known."""
    if state != "parked" and is_dead_place(queue, state):
        return Evidence(Source.COPY, Status.DEAD)
    return Evidence(Source.MESSAGE, _BY_MESSAGE_STATE[state])


def removal_evidence(ending: int) -> Evidence:
    """Return the task status implied by a message that was removed from its queue."""
    status = Status.MERGED if ending == Ending.MERGED else Status.REVOKED
    return Evidence(Source.MESSAGE, status)


def result_evidence(meta: Mapping[str, Any], now_s: float) -> Evidence:
    """Return the task status implied by a stored Celery result.

    A custom state such as PROGRESS means that the task is running, but only if the result
    identifies the run that stored it. Otherwise the task's caller could have stored that state.
    """
    match meta.get(RUN_FIELD):
        case [int(sent_ms), int(message_id), *_]:
            status = _BY_RESULT_STATE.get(meta["status"], Status.RUNNING)
            return Evidence(Source.RESULT, status, sent_ms, message_id=message_id)
    status = _BY_RESULT_STATE.get(meta["status"], Status.UNKNOWN)
    stored_ms = result_time_ms(meta, now_s)
    return Evidence(Source.RESULT, status, _NEVER if stored_ms is None else stored_ms)


def is_custom(stored_state: str | None) -> bool:
    return stored_state is not None and stored_state not in _BY_RESULT_STATE


def run_evidence(state: str, sent_ms: int | None, ended_ms: int) -> Evidence:
    """Return the task status implied by a run in the history.

    `sent_ms` is None for the body of a failed chord, which was never sent.
    """
    return Evidence(Source.RUN, Status(state), sent_ms or ended_ms, ended_ms, is_unsent=not sent_ms)


_CLOCK_SKEW_S = 60
"""How far in the future a result's timestamp can plausibly be."""


def result_time_ms(meta: Mapping[str, Any], now_s: float) -> int | None:
    """Return an upper bound for the time at which a result was stored, or None if unknown."""
    moment = meta.get("date_done")
    with suppress(ValueError, OverflowError, OSError):
        if isinstance(moment, str):
            moment = datetime.fromisoformat(moment)
        if isinstance(moment, datetime):
            # Depending on the backend and database, a naive datetime is local time or UTC.
            in_utc = moment.replace(tzinfo=moment.tzinfo or UTC)
            earlier, later = sorted((moment.timestamp(), in_utc.timestamp()))
            return int((later if later <= now_s + _CLOCK_SKEW_S else earlier) * 1000)
    return None


# --- state names --------------------------------------------------------------------------

_CELERY_STYLE: Final = {
    Status.RUNNING: "STARTED",
    Status.RESERVED: "CHECKED_OUT",
    Status.QUEUED: "QUEUED",
    Status.EXPECTED: "FAILURE",
}
_STORED_AS: Final = {
    Status.LOST: ("FAILURE",),
    Status.REJECTED: ("FAILURE",),
    Status.REVOKED: ("FAILURE",),
    Status.DEAD: ("FAILURE", "REVOKED"),
    Status.MERGED: ("SUCCESS", "FAILURE", "REVOKED"),
}
"""Maps each status that Celery does not have to the Celery states that can represent it."""


def celery_state_name(status: Status, stored_state: str | None) -> str:
    """Return the state name used by `task_state`, `raftmq task show` and `GET /tasks/{id}`.

    If the stored result could be read, the name of a final state is the same one that the caller's
    `AsyncResult` shows.
    """
    is_last_word = status in (Status.UNKNOWN, Status.IGNORED) and is_custom(stored_state)
    if is_last_word or stored_state in _STORED_AS.get(status, ()):
        return str(stored_state)
    return _CELERY_STYLE.get(status, status.value.upper())
