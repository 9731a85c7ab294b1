"""Human-readable summaries of the state of a task or group.

The summaries use durations rather than times of day, because a node does not know the reader's time
zone.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from broker.tasks.model.status import Status
from broker.tasks.workflow import views
from broker.tasks.workflow.graph import ends_chain
from broker.tasks.workflow.traces import is_redelivery
from broker.tasks.workflow.views import StoryEvent, TaskLine
from broker.text.formatting import age_text, duration_text
from broker.wire.task_ends import truncate_text

type StallReason = Callable[[str], str]
"""A function that returns why a named queue is not delivering, or "" if it is."""

NO_CONSUMER: Final = "has no consumer"
NAMED_MAX: Final = 3
"""Maximum number of queues or workers named in one summary."""
ERROR_MAX: Final = 120

_ENDS: Final = {
    Status.SUCCEEDED: ("succeeded", "succeeded"),
    Status.FAILED: ("failed", "failed"),
    Status.EXPECTED: ("failed as expected", "failed as expected"),
    Status.RETRYING: ("requested a retry", "requested a retry"),
    Status.CRASHED: ("crashed", "crashed"),
    Status.INTERRUPTED: ("was interrupted", "were interrupted"),
    Status.HOLD: ("was put on hold", "were put on hold"),
    Status.REJECTED: ("was rejected", "were rejected"),
    Status.REVOKED: ("was revoked", "were revoked"),
    Status.LOST: ("was lost", "were lost"),
    Status.IGNORED: ("raised Ignore", "raised Ignore"),
    Status.MERGED: ("was merged into another call", "were merged into other calls"),
}
"""The singular and plural phrases for each outcome of a run."""


class GroupProgress(NamedTuple):
    """The progress of a group."""

    parts: Sequence[TaskLine]  #: the parts that were found
    size: int
    is_size_exact: bool
    ended: int
    is_ended_exact: bool
    #: number of members that RaftMQ's result backend has counted toward the chord
    counted: int | None
    #: the result backend has counted some members, but does not have the chord's size yet
    is_sending: bool
    has_all_queued: bool  #: the queues were searched completely

    @property
    def unseen(self) -> int:
        return (
            self.size
            - self.ended
            - sum(each.state not in views.FINAL_STATES for each in self.parts)
        )


def error_text(line: TaskLine) -> str:
    """Return a one-line summary of a run's error or of why the run ended, or ""."""
    return truncate_text(
        ": ".join(filter(None, (line.error, " ".join(line.message.split())))), ERROR_MAX
    )


def _elapsed_phrase(since_ms: int | None, now_ms: int) -> str:
    return "" if since_ms is None else f" for {age_text(max(0, now_ms - since_ms) / 1000)}"


def _queue(name: str, obstacle: StallReason) -> str:
    why = obstacle(name)
    return f"queue {name}, which {why}" if why else f"queue {name}"


def _due(due_ms: int | None, now_ms: int) -> str:
    return f"due in {age_text(max(0, (due_ms or 0) - now_ms) / 1000)}"


# --- one task -----------------------------------------------------------------------------


def state_text(line: TaskLine, obstacle: StallReason, now_ms: int) -> str:
    """Describe a task's state as a phrase to follow its name, such as "has not been sent"."""
    note = f": {line.note}" if line.note else ""
    match line.state:
        case Status.RUNNING:
            return (
                f"has been running on {line.worker}{_elapsed_phrase(line.begun_ms, now_ms)}{note}"
            )
        case Status.RESERVED:
            elapsed = _elapsed_phrase(line.begun_ms, now_ms)
            return f"has been reserved by worker {line.worker}{elapsed}{note}"
        case Status.QUEUED:
            since_ms = max(line.sent_ms or 0, line.due_ms or 0)
            return (
                f"has been waiting{_elapsed_phrase(since_ms, now_ms)} "
                f"in {_queue(line.queue, obstacle)}{note}"
            )
        case Status.SCHEDULED:
            return f"is {_due(line.due_ms, now_ms)} in {_queue(line.queue, obstacle)}"
        case Status.DEAD:
            return f"is a dead letter in queue {line.queue}{note}"
        case Status.NOT_SENT:
            return "has not been sent"
        case Status.UNKNOWN:
            return "was not found"
    return _end_text(line)


def _end_text(line: TaskLine) -> str:
    text = _ENDS[line.state][0]
    detail = error_text(line) or (line.note if line.message_id is not None else "")
    if line.state in (Status.REVOKED, Status.MERGED) and detail.startswith(line.state):
        text, detail = f"was {detail}", ""
    if line.worker:
        text += f" {'with' if line.state == 'lost' else 'on'} {line.worker}"
    if line.begun_ms is not None and line.ended_ms is not None:
        text += f" after {duration_text((line.ended_ms - line.begun_ms) / 1000)}"
    return f"{text}: {detail}" if detail else text


def task_sentence(line: TaskLine, obstacle: StallReason, now_ms: int) -> str:
    """Summarize a task's state in a sentence."""
    name = line.task or "The task"
    if line.retries:
        name = f"Retry {line.retries} of {line.task or 'the task'}"
    text = f"{name} {state_text(line, obstacle, now_ms)}".rstrip(".") + "."
    is_missing = line.state in views.RETRYING
    return f"{text} The retry's message was not found." if is_missing else text


def unsent_sentence(name: str, before: TaskLine, obstacle: StallReason, now_ms: int) -> str:
    """Explain why a task or group has no message. `before` is the task that it depends on."""
    how = state_text(before, obstacle, now_ms).rstrip(".")
    if before.state in views.UNSUCCESSFUL:
        return f"{name} was not sent because {before.task} {how}."
    if ends_chain(before):
        return (
            f"{name} was not sent because the workflow ended early at {before.task}, which {how}."
        )
    if before.state in views.FINAL_STATES:
        return f"{name} was not found. It follows {before.task}, which {how}."
    return f"{name} has not been sent. It follows {before.task}, which {how}."


def since_requeue(line: TaskLine, earlier: Sequence[TaskLine]) -> TaskLine:
    """Return a line whose wait starts at the crash or interruption that preceded it, if any."""
    if not (earlier and is_redelivery(line, last := earlier[-1]) and last.ended_ms):
        return line
    return replace(line, sent_ms=min(last.ended_ms, line.begun_ms or last.ended_ms))


def events_of(runs: Sequence[TaskLine], obstacle: StallReason, now_ms: int) -> Iterator[StoryEvent]:
    """Yield the timeline events for a task's runs, which must be in chronological order."""
    sent_ms = None
    for at, line in enumerate(runs):
        run = since_requeue(line, runs[:at])
        if run is line and run.sent_ms is not None and run.sent_ms != sent_ms:
            what = f"retry {run.retries} sent" if run.retries else "sent"
            yield StoryEvent(run.sent_ms, Status.QUEUED, f"{what} to queue {run.queue}")
        sent_ms = line.sent_ms
        if run.begun_ms is not None and run.state != Status.RESERVED:
            waited = duration_text((run.begun_ms - (run.sent_ms or run.begun_ms)) / 1000)
            yield StoryEvent(
                run.begun_ms, Status.RUNNING, f"started on {run.worker} after waiting {waited}"
            )
        yield StoryEvent(run.ended_ms, run.state, state_text(run, obstacle, now_ms))


# --- a group ------------------------------------------------------------------------------


def group_sentence(
    tally: GroupProgress, body: TaskLine | None, obstacle: StallReason, now_ms: int
) -> str:
    """Summarize a group's progress, what it is waiting for, and the effect on its chord."""
    return outstanding_sentence(tally, body, obstacle, now_ms, with_progress=True)


def outstanding_sentence(
    tally: GroupProgress,
    body: TaskLine | None,
    obstacle: StallReason,
    now_ms: int,
    *,
    with_progress: bool = False,
) -> str:
    """Summarize what a group is waiting for, and the effect on its chord."""
    by_state: dict[Status, list[TaskLine]] = {}
    for part in tally.parts:
        by_state.setdefault(part.state, []).append(part)
    clauses = [
        *([_ended_clause(tally, by_state)] if with_progress else []),
        *_queue_clauses(by_state, obstacle, now_ms),
        *_worker_clauses(by_state, now_ms),
        *_missing_clauses(tally, by_state, obstacle),
    ]
    text = "; ".join(clauses) + "." if clauses else ""
    return " ".join(filter(None, (text, _chord_outlook(tally, body, obstacle, now_ms))))


def _count_phrase(count: int, one: str, several: str) -> str:
    return f"{count:,} {one if count == 1 else several}"


def _ended_clause(tally: GroupProgress, by_state: dict[Status, list[TaskLine]]) -> str:
    size = f"{tally.size:,}" if tally.is_size_exact else f"at least {tally.size:,}"
    least = "" if tally.is_ended_exact else "At least "
    text = f"{least}{tally.ended:,} of {size} {'has' if tally.ended == 1 else 'have'} finished"
    wrong = []
    for state in (*views.UNSUCCESSFUL, Status.IGNORED):
        if parts := by_state.get(state):
            errors = {each.error for each in parts}
            is_named = len(errors) == 1 and parts[0].error not in ("", "Ignore", "Reject")
            error = f" with {parts[0].error}" if is_named else ""
            wrong.append(_count_phrase(len(parts), *_ENDS[state]) + error)
    return f"{text} ({', '.join(wrong)})" if wrong else text


def _queue_clauses(
    by_state: dict[Status, list[TaskLine]], obstacle: StallReason, now_ms: int
) -> Iterator[str]:
    for state, verbs in (
        (Status.QUEUED, ("is waiting", "are waiting")),
        (Status.DEAD, ("is a dead letter", "are dead letters")),
    ):
        by_queue: dict[str, list[TaskLine]] = {}
        for part in by_state.get(state, ()):
            by_queue.setdefault(part.queue, []).append(part)
        names = sorted(by_queue, key=lambda name: (not obstacle(name), -len(by_queue[name])))
        for name in names[:NAMED_MAX]:
            here, place = by_queue[name], f"queue {name}"
            if state == Status.QUEUED:
                place = _queue(name, obstacle) + _waiting_reasons(here)
            yield f"{_count_phrase(len(here), *verbs)} in {place}"
        if others := sum(len(by_queue[name]) for name in names[NAMED_MAX:]):
            yield f"{_count_phrase(others, *verbs)} in other queues"
    if parts := by_state.get(Status.SCHEDULED):
        due = _due(max(part.due_ms or 0 for part in parts), now_ms)
        yield _count_phrase(len(parts), f"is {due}", f"are scheduled, the last {due}")


def _waiting_reasons(parts: Sequence[TaskLine]) -> str:
    """Summarize why the group members in one queue are waiting, most frequent reason first."""
    notes = Counter(part.note for part in parts if part.note).most_common()
    if not notes:
        return ""
    if notes[0][1] == len(parts):
        return f": {notes[0][0]}"
    said = [f"{count:,}: {note}" for note, count in notes[:NAMED_MAX]]
    if others := sum(count for _, count in notes[NAMED_MAX:]):
        said.append(f"{others:,}: other reasons")
    return f" ({'; '.join(said)})"


def _worker_clauses(by_state: dict[Status, list[TaskLine]], now_ms: int) -> Iterator[str]:
    for state, verbs in (
        (Status.RUNNING, ("has been running on", "are running on")),
        (Status.RESERVED, ("has been reserved by", "are reserved by")),
    ):
        if parts := by_state.get(state):
            workers = sorted({part.worker for part in parts})
            names = ", ".join(workers) if len(workers) <= NAMED_MAX else f"{len(workers)} workers"
            longest = _elapsed_phrase(min(part.begun_ms or now_ms for part in parts), now_ms)
            oldest = "" if len(parts) == 1 else ", the oldest"
            yield f"{_count_phrase(len(parts), *verbs)} {names}{oldest}{longest}"


def _missing_clauses(
    tally: GroupProgress, by_state: dict[Status, list[TaskLine]], obstacle: StallReason
) -> Iterator[str]:
    if parts := [part for state in views.RETRYING for part in by_state.get(state, ())] or None:
        yield f"{len(parts):,} requested a retry, but no later attempt was found"
    if parts := by_state.get(Status.NOT_SENT):
        yield _count_phrase(len(parts), "has not been sent", "have not been sent")
    if not tally.unseen:
        return
    if not tally.has_all_queued:
        yield f"{_count_phrase(tally.unseen, 'was', 'were')} not found, but may be queued"
    elif tally.is_ended_exact:
        yield f"{_count_phrase(tally.unseen, 'is', 'are')} neither in a queue nor in the history"
    else:
        yield f"{_count_phrase(tally.unseen, 'was', 'were')} not found and may have finished"


def _chord_outlook(
    tally: GroupProgress, body: TaskLine | None, obstacle: StallReason, now_ms: int
) -> str:
    """Describe whether a chord's body has run or can still run.

    Return "" if the group is not a chord, or if the body is simply waiting for the header to
    finish.
    """
    if body is not None and body.state != Status.NOT_SENT:
        text = f"The chord body {body.task} {state_text(body, obstacle, now_ms)}".rstrip(".") + "."
        # If a member failed but the body was sent, that member must have been retried successfully.
        is_repaired = body.sent_ms and any(part.state in views.UNSUCCESSFUL for part in tally.parts)
        return f"Retries of the failed parts succeeded. {text}" if is_repaired else text
    if body is None and tally.counted is None:
        return ""
    name = f"chord body {body.task}" if body is not None else "chord body"
    states = {part.state for part in tally.parts}
    if broken := [part for part in tally.parts if part.state in views.UNSUCCESSFUL]:
        text = f"The {name} will not run unless retries of the unsuccessful parts repair the chord."
        # A removed or lost task is finalized by a worker that consumes from its queue.
        queues = {part.queue for part in broken if part.state in (Status.REVOKED, Status.LOST)}
        idle = sorted(queue for queue in queues if obstacle(queue) == NO_CONSUMER)
        if idle and tally.counted is not None and tally.counted < tally.size:
            text += f" The chord may not be marked as failed until queue {idle[0]} has a worker."
        return text
    if body is not None and body.error:
        return f"The {name} could not be sent: {error_text(body)}"
    if tally.counted is not None and tally.counted >= tally.size and not tally.is_sending:
        return f"All parts have been counted, but the {name} was not found." if body else ""
    if Status.IGNORED in states:
        return "Celery does not count a part that raises Ignore, so the chord will not complete."
    if tally.is_sending:
        return (
            "The application has not sent the chord's last part, or it uses a different result "
            "backend than the workers."
        )
    if tally.ended < tally.size or not tally.is_size_exact:
        return ""
    if tally.counted is not None:
        return (
            f"The result backend has counted only {tally.counted:,} of the parts. Check that all "
            "workers use the same backend."
        )
    return (
        f"The {name} was not found. If this persists, the possible causes are that a part was "
        "never sent, a part does not store its result, or the result backend has lost the chord."
    )
