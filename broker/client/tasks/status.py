"""Decides the status of a task. Every interface shows this status, in its own spelling.

    SCHEDULED --due--> QUEUED --delivered--> RESERVED --started--> RUNNING --> SUCCEEDED
        |               |  ^                    |                   |  |       FAILED
        |               |  '---- RETRYING, CRASHED <----------------'  '-----> REJECTED
        |               |                       |                              IGNORED
        '---------------+-----------------------+--> REVOKED, MERGED           LOST
                        '--> DEAD, until an operator sends it back             REVOKED

There are three kinds of evidence: the task's messages, its stored result, and its runs in the
history. Any of them can be missing, and any can be left over from an earlier use of the task id.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import datetime, timezone
from enum import Enum
from typing import Any, Final, NamedTuple

from broker.wire.queues import FAILED_TASKS, Ending, MessageView


class Status(Enum):
    """The values are the spelling of the history and the timeline."""

    RUNNING = "running"
    RESERVED = "held"  #: a worker has it, and is not known to have started it
    QUEUED = "waiting"
    SCHEDULED = "scheduled"
    DEAD = "dead"  #: a dead letter
    RETRYING = "retry"  #: its last run has asked for another one, whose message was not found
    CRASHED = "crashed"  #: the same, because the process of its last run died
    SUCCEEDED = "success"
    FAILED = "failure"
    REJECTED = "rejected"  #: it raised `Reject`, or its worker does not know it or cannot read it
    LOST = "lost"  #: with its process or worker
    REVOKED = "revoked"  #: also if it expired, or was purged, deleted or dropped
    IGNORED = "ignored"
    MERGED = "merged"  #: deduplication has merged it into another call
    UNKNOWN = "unknown"


class Source(Enum):
    MESSAGE = "message"
    COPY = "copy"  #: a dead letter in another queue, which is a copy of a message that is gone
    RESULT = "result"
    RUN = "run"


class Evidence(NamedTuple):
    """One sign of a task. Times are Unix time in ms."""

    source: Source
    status: Status
    sent_ms: int = 0  #: of the message that it is about; of a result, the latest possible time
    at_ms: int = 0  #: when the message was seen, or when the run ended
    message_id: int = 0  #: of the message that it is about; 0: unknown
    is_unsent: bool = False  #: a run that had no message


NO_EVIDENCE: Final = Evidence(Source.MESSAGE, Status.UNKNOWN)
RUN_FIELD: Final = "raftmq_run"
"""In a result of RaftMQ's backend: publish time and id of the run's message, and its retries."""
UNSENT_FIELD: Final = "raftmq_unsent"
"""In such a result: true if the task was never sent, and has the state of an earlier task."""

SLACK_MS: Final = 2000
"""Nodes know when a message was published only to about a second, and workers' clocks differ."""

_ORDER: Final = tuple(Status)
_UNFINISHED: Final = (Status.RUNNING, Status.RETRYING, Status.CRASHED, Status.UNKNOWN)
_NEVER: Final = 1 << 62


def decide(evidence: Iterable[Evidence]) -> Evidence:
    """Return the evidence that has the task's status. Read messages first, the history last."""
    found: dict[Source, list[Evidence]] = {source: [] for source in Source}
    for each in evidence:
        found[each.source].append(each)
    # A retry can finish before the run that sent it is recorded, so the publish time counts first.
    runs = sorted(found[Source.RUN], key=lambda run: (run.sent_ms, run.at_ms))
    runs = [run for run in runs if not _is_repaired(run, runs)]
    last_run = runs[-1] if runs else None
    result = next(iter(found[Source.RESULT]), None)
    if result is not None and last_run is not None and _precedes(result, last_run):
        result = None
    messages = [each for each in found[Source.MESSAGE] if not _is_over(each, result, runs)]
    if messages:
        message = min(messages, key=lambda each: (_ORDER.index(each.status), -each.sent_ms))
        if message.status is Status.RESERVED and result and result.status is Status.RUNNING:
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
    """Whether a failed chord's body has run since. Publish times are too inexact to show that, and
    an ignored run may be that of the task that the chord replaced."""
    return run.is_unsent and any(
        each.at_ms > run.at_ms and each.status is not Status.IGNORED for each in runs
    )


def _precedes(result: Evidence, run: Evidence) -> bool:
    """Whether a result is left over from a call before the one that has this run."""
    return result.sent_ms + (0 if result.message_id else SLACK_MS) < run.sent_ms


def _covers(result: Evidence, message: Evidence) -> bool:
    """Whether a result is from this message or a later one."""
    if result.message_id and message.message_id:
        is_later = result.sent_ms > message.sent_ms + SLACK_MS
        return is_later or result.message_id == message.message_id
    has_run = message.status in (Status.RUNNING, Status.RESERVED, Status.LOST)
    return result.sent_ms + (SLACK_MS if has_run else 0) >= message.sent_ms


def _is_over(message: Evidence, result: Evidence | None, runs: list[Evidence]) -> bool:
    """Whether a task has finished although its message was still there."""
    is_stored = result is not None and _is_final(result) and _covers(result, message)
    if is_stored and result is not None and result.status is Status.SUCCEEDED:
        return True
    if message.status is Status.DEAD:
        return False
    own = [run for run in runs if _is_final(run) and abs(run.sent_ms - message.sent_ms) < SLACK_MS]
    if own:  # an earlier end means that the task was sent again
        return max(run.at_ms for run in own) >= message.at_ms
    return is_stored


def _explains(run: Evidence | None, result: Evidence) -> bool:
    """Whether a run is a more specific account of a result, because Celery has fewer states."""
    if run is None:
        return False
    reasons = (Status.LOST, Status.REJECTED, Status.REVOKED)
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


def of_message(
    message: MessageView, *, is_reported: bool = False, has_consumers: bool = True
) -> Evidence:
    """is_reported: its worker lists it as running. has_consumers: its queue has some."""
    now_ms, source = message.published_ms + message.age_ms, Source.MESSAGE
    status = _BY_MESSAGE_STATE[message.state]
    has_moved = bool(message.deaths) and message.deaths[0].get("queue") != message.queue
    is_stranded = has_moved and not has_consumers
    has_expired = (_header_time_ms(message, "expires") or _NEVER) < now_ms
    if message.lost:
        status = Status.LOST
    elif message.running or is_reported:
        status = Status.RUNNING
    elif message.revoked:
        status = Status.REVOKED
    elif status in (Status.QUEUED, Status.SCHEDULED) and has_expired and not is_stranded:
        status = Status.REVOKED  # the message stays until a worker discards it
    elif status is Status.RESERVED and (eta_ms(message) or 0) > now_ms:
        status = Status.SCHEDULED
    elif message.queue == FAILED_TASKS:
        source, status = Source.COPY, Status.DEAD
    elif status is Status.QUEUED and is_stranded:
        # A queue that delays tasks lets them expire, and their workers may only be restarting.
        is_delayed = message.deaths[0].get("reason") == "expired" and not has_expired
        source, status = Source.COPY, Status.QUEUED if is_delayed else Status.DEAD
    return Evidence(source, status, message.published_ms, now_ms, message.id)


def of_place(queue: str, state: str) -> Evidence:
    """Return the evidence of a message that the user may not read."""
    if queue == FAILED_TASKS:
        return Evidence(Source.COPY, Status.DEAD)
    return Evidence(Source.MESSAGE, _BY_MESSAGE_STATE[state])


def of_removal(ending: int) -> Evidence:
    """Return the evidence of a removed message whose task is not finalized yet."""
    status = Status.MERGED if ending == Ending.MERGED else Status.REVOKED
    return Evidence(Source.MESSAGE, status)


def of_result(meta: Mapping[str, Any]) -> Evidence:
    """meta: as Celery stores it. A custom state, such as PROGRESS, means that the task runs, unless
    the task's caller may have stored it."""
    match meta.get(RUN_FIELD):
        case [int(sent_ms), int(message_id), *_]:
            status = _BY_RESULT_STATE.get(meta["status"], Status.RUNNING)
            return Evidence(Source.RESULT, status, sent_ms, message_id=message_id)
    status, stored_ms = _BY_RESULT_STATE.get(meta["status"], Status.UNKNOWN), result_time_ms(meta)
    return Evidence(Source.RESULT, status, _NEVER if stored_ms is None else stored_ms)


def is_custom(stored_state: str | None) -> bool:
    return stored_state is not None and stored_state not in _BY_RESULT_STATE


def of_run(state: str, sent_ms: int | None, ended_ms: int) -> Evidence:
    """sent_ms: none for the body of a failed chord."""
    return Evidence(Source.RUN, Status(state), sent_ms or ended_ms, ended_ms, is_unsent=not sent_ms)


def result_time_ms(meta: Mapping[str, Any]) -> int | None:
    """Return the latest time at which a result may have been stored; None if that is unknown."""
    moment = meta.get("date_done")
    with suppress(ValueError, OverflowError, OSError):
        if isinstance(moment, str):
            moment = datetime.fromisoformat(moment.replace("Z", "+00:00"))
        if isinstance(moment, datetime):
            # A time without a zone is local in Django's backend, and UTC in the others.
            in_utc = moment.replace(tzinfo=moment.tzinfo or timezone.utc)
            return int(max(moment.timestamp(), in_utc.timestamp()) * 1000)
    return None


def eta_ms(message: MessageView) -> int | None:
    """Return when a task is to run. Its message is due some seconds earlier."""
    return _header_time_ms(message, "eta") or message.due_ms


def _header_time_ms(message: MessageView, name: str) -> int | None:
    """Return None for a time without a zone too, because only the worker knows that zone."""
    try:
        moment = datetime.fromisoformat(str(message.headers.get(name)).replace("Z", "+00:00"))
        return None if moment.tzinfo is None else int(moment.timestamp() * 1000)
    except (ValueError, OverflowError):
        return None


# --- spelling -----------------------------------------------------------------------------

_CELERY_STYLE: Final = {
    Status.RUNNING: "STARTED",
    Status.RESERVED: "CHECKED_OUT",
    Status.QUEUED: "QUEUED",
}
_STORED_AS: Final = {
    Status.LOST: ("FAILURE",),
    Status.REJECTED: ("FAILURE",),
    Status.REVOKED: ("FAILURE",),
    Status.DEAD: ("FAILURE", "REVOKED"),
    Status.MERGED: ("SUCCESS", "FAILURE", "REVOKED"),
}
"""Where Celery has no such state, a result has one of these."""


def in_celery_style(status: Status, stored_state: str | None) -> str:
    """Return the spelling of `task_state`, `raftmq task show` and `GET /tasks/{id}`.

    These show a final state as the caller's `AsyncResult` does, if they can read the result.
    """
    is_last_word = status in (Status.UNKNOWN, Status.IGNORED) and is_custom(stored_state)
    if is_last_word or stored_state in _STORED_AS.get(status, ()):
        return str(stored_state)
    return _CELERY_STYLE.get(status, status.value.upper())
