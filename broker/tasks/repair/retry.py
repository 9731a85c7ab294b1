"""Retries failed tasks from the task history, at most once per failed run.

`select_retries` checks the history, the queues and the stored results to find the runs that still
need a retry. For each of those runs, `send_retries` then:

1. claims a target queue, so that concurrent callers all publish to the same one;
2. publishes the new message;
3. stores a `Note` to record the retry;
4. removes the task's dead letters.

The new task id is derived from the failed run and doubles as the message's deduplication id.
Concurrent callers therefore produce a single message, as does a caller that crashes before
recording the note and then tries again. Claims and notes are kept in the result store. The caller
that writes the note first counts the run as sent.

If the history lacks a run or its message, the task's message in `celery.lost` or `celery.failed`
stands in for it (`kept.py`).
"""

import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from itertools import islice
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import asdict, replace

from broker.client.queues.messages import Found
from broker.client.session.checks import KEY_BYTES_MAX, chunked, decode_or_none
from broker.client.tasks.gaps import SLACK_MS, complete_since, find_gap
from broker.client.tasks.runs import TaskRun
from broker.errors import InvalidArgument, NotFound, Refused, ResourceLocked
from broker.protocol import Content, task_key
from broker.tasks.cancellations import canceled_among
from broker.tasks.model.dead_letters import is_dead_letter
from broker.tasks.model.task_json import UNREADABLE, decode_task_json
from broker.tasks.repair import kept as kept_messages
from broker.tasks.repair.failed_runs import (
    FailedRun,
    ProgressReporter,
    add_kept_tasks,
    ignore_progress,
    later_run,
    latest_final_runs,
    must_adopt,
    read_kept_details,
)
from broker.tasks.repair.kept import is_kept, note_id, own_retry_id
from broker.tasks.repair.retry_effects import EffectReader
from broker.tasks.repair.retry_message import build_retry_message, decode_kept_message, retry_id
from broker.tasks.selection import messages_by_id
from broker.tasks.status_context import StatusContext
from broker.wire.queues import LOST_TASKS
from broker.wire.task_ends import (
    FAILED,
    RESULT_KEY,
    RETRIABLE,
    STATE_NAMES,
)
from broker.wire.tasks import DAY_MS, AnnounceAgain, HistoryGap, TaskFilter
from broker.wire.unique import CALLED_AT, UNIQUE
lazy from broker.client.client import Client

RUNS_MAX: Final = 200_000
"""Maximum number of failed runs that one bulk retry can cover."""
BATCH: Final = 200
BATCH_BYTES: Final = 8 << 20
CLAIM_KEY: Final = "raftmq-again-queue-"
SENT_KEY: Final = "raftmq-again-sent-"
"""Prefixes of the result store keys for a retry's target queue and for its `Note`.

Each prefix is followed by the id of the new task.
"""
KEPT_KEY: Final = "raftmq-kept-"
"""Prefix of the key that marks a lost task as having been kept, followed by its `note_id`."""


class Verdict(Enum):
    """The outcome of trying to retry a failed run."""

    SENT = "sent"
    ALREADY = "already"  #: already retried, or the same id has a later run or is queued
    SUCCEEDED = "succeeded"  #: a task with the same id has succeeded
    WITHOUT_MESSAGE = "without_message"
    WITHOUT_QUEUE = "without_queue"
    UNVERIFIED = "unverified"  #: later runs have been deleted, so it may have succeeded since
    CANCELED = "canceled"  #: its workflow has been canceled
    SKIPPED_ERRBACKS = "skipped_errbacks"  #: its errbacks have run, or are unknown


@dataclass(slots=True)
class Selection:
    """The failed runs selected for a bulk retry, each with the decision on whether to retry it."""

    wanted: TaskFilter  #: bounded so that it excludes later failures
    verdicts: dict[FailedRun, Verdict] = field(default_factory=dict)  #: newest first
    letters: dict[str, list[Found]] = field(default_factory=dict)  #: dead letters, by task id
    gap: HistoryGap | None = None  #: set if matching runs may have been deleted
    #: runs whose retry was sent, but was interrupted before it removed their kept messages
    leftovers: list[FailedRun] = field(default_factory=list)
    still_kept: set[str] = field(default_factory=set)  #: IDs of the tasks in `celery.lost`
    reused: set[str] = field(default_factory=set)  #: those of them that several lost calls have
    dismissed: list[FailedRun] = field(default_factory=list)  #: matching, but not in `verdicts`

    def left_in_lost(self) -> int:
        """Return how many of the selected tasks stay in `celery.lost` after their retries."""
        handled = {run.task_id for run in (*self.runs(Verdict.SENT), *self.leftovers)}
        return len({run.task_id for run in self.verdicts} & self.still_kept - handled | self.reused)

    def runs(self, verdict: Verdict) -> list[FailedRun]:
        return [run for run, its in self.verdicts.items() if its is verdict]

    def counts(self) -> dict[str, int]:
        counted = Counter(self.verdicts.values())
        return {verdict.value: counted[verdict] for verdict in Verdict}

    def skip_errbacks(self, reader: EffectReader) -> None:
        """Leave out the runs whose errbacks may have undone their workflow, as a refund does."""
        runs = self.runs(Verdict.SENT)
        reader.read_chords(run.links for run in runs)
        undone = (run for run in runs if reader.may_follow_errback(run.links))
        self.verdicts |= dict.fromkeys(undone, Verdict.SKIPPED_ERRBACKS)


class NewMessage(NamedTuple):
    """A failed run and the message that will retry it."""

    run: FailedRun
    content: Content
    priority: int


class Note(msgspec.Struct, frozen=True):
    """A record, kept in the result store, that marks a failed run as retried."""

    task_id: str  #: id of the new task
    queue: str


def run_again(
    client: Client, wanted: TaskFilter, *, dry_run: bool = False, skip_errbacks: bool = True
) -> dict[str, int]:
    """Retry the failed tasks that match a filter, at most once per failed run.

    This is idempotent: after an error, repeat the call to send the remaining tasks.

    Args:
        client: The client to use.
        wanted: Selects the failed runs. Expected errors are retried only if `states` has them.
        dry_run: Count the runs without sending anything.
        skip_errbacks: Skip tasks whose errbacks have run or are unknown, because an errback may
            have undone the earlier steps of their workflow.

    Returns:
        The number of runs for each outcome: `sent`, `already`, `succeeded`, `without_message`,
        `without_queue`, `unverified`, `canceled` and `skipped_errbacks`. Runs that have been
        deleted from the history are not counted; see `Tasks.gap`. Nor are lost tasks that have
        been dismissed.
    """
    chosen = select_retries(client, wanted)
    if skip_errbacks:
        chosen.skip_errbacks(EffectReader(client))
    if not dry_run:
        send_retries(client, chosen)
    return chosen.counts()


# --- selecting runs -----------------------------------------------------------------------


def select_retries(
    client: Client,
    wanted: TaskFilter,
    say: ProgressReporter = ignore_progress,
    accepts: Callable[[TaskRun], bool] = lambda run: True,
    runs_since_ms: int = 0,
) -> Selection:
    """Find the failed runs that match a filter and decide which to retry, without sending any.

    `say` is called with a progress message after each step. `accepts` narrows the filter, and
    `runs_since_ms` only the search of the history.
    """
    wanted = replace(wanted, states=wanted.states or FAILED)
    if not set(wanted.states) <= set(RETRIABLE):
        raise InvalidArgument(
            "only tasks whose state is failure, rejected, lost or expected can be retried"
        )
    began_ms = int(time.time() * 1000)
    searched = replace(wanted, since_ms=max(wanted.since_ms, runs_since_ms))
    kept = client.tasks.kept(searched, progress=lambda left: say(f"searching: {left:,} runs left"))
    kept = (each for each in kept if accepts(each[0]))
    contents = ((run, decode_kept_message(message)) for run, message in islice(kept, RUNS_MAX + 1))
    runs = [
        FailedRun.from_run(run, has_message=content is not None, content=content)
        for run, content in contents
    ]
    if len(runs) <= RUNS_MAX:
        say("searching the kept tasks")
        runs = add_kept_tasks(client, runs, wanted, accepts)
    if len(runs) > RUNS_MAX:
        raise InvalidArgument(
            f"more than {RUNS_MAX:,} failed runs match: narrow the range with since and until"
        )
    wanted = _pinned(wanted, runs, searched.since_ms, began_ms)
    chosen = Selection(wanted, gap=client.tasks.gap(searched))
    assign_verdicts(client, chosen, read_kept_details(client, runs), say)
    if not wanted.task_id:
        _leave_out_dismissed(client, chosen)
    return chosen


def _pinned(wanted: TaskFilter, runs: list[FailedRun], since_ms: int, now_ms: int) -> TaskFilter:
    """Narrow a filter's period to one in which another search finds the same runs."""
    times = [
        (run.ended_ms, 0 if run.is_recorded else kept_messages.time_error_ms(now_ms - run.ended_ms))
        for run in runs
    ]
    until_ms = max((ms + error + 1 for ms, error in times), default=wanted.until_ms or now_ms)
    since_ms = min((since_ms, *(ms - error for ms, error in times)))
    return replace(
        wanted,
        since_ms=max(since_ms, wanted.since_ms),
        until_ms=min(until_ms, wanted.until_ms or until_ms),
    )


def _leave_out_dismissed(client: Client, chosen: Selection) -> None:
    """Deselect the lost runs whose kept message is gone without a retry, by whatever command."""
    unkept = [
        run
        for run, verdict in chosen.verdicts.items()
        if run.is_lost
        and run.task_id not in chosen.still_kept
        and run.task_id not in chosen.letters
        and verdict not in (Verdict.ALREADY, Verdict.SUCCEEDED)
    ]
    for some in chunked(unkept, BATCH):
        marks = client.results.get_many(KEPT_KEY + note_id(run.full_id) for run in some)
        chosen.dismissed += (run for run, mark in zip(some, marks, strict=True) if mark is not None)
    for run in chosen.dismissed:
        del chosen.verdicts[run]


def record_kept(client: Client, task_id: str, timeout: float) -> None:
    """Distinguish a kept task from those that a 0.5.0 worker has lost without keeping them."""
    ttl = _note_ttl(client, timeout)
    client.results.put(KEPT_KEY + note_id(task_id), b"1", ttl=ttl, timeout=timeout)


def assign_verdicts(
    client: Client,
    chosen: Selection,
    runs: Sequence[FailedRun],
    say: ProgressReporter = ignore_progress,
    queue: str = "",
) -> Selection:
    """Decide whether each failed run should be retried, record this in `chosen` and return it.

    `queue` is the target for all runs, or "" to use each run's original queue.
    """
    verdicts = chosen.verdicts = dict.fromkeys(runs, Verdict.SENT)
    started_ms: dict[FailedRun, int] = {}  #: when an unfinished retry claimed a kept message
    # Check the queues before the history, so that a task that finishes in between is not missed.
    for at, some in enumerate(chunked(verdicts, BATCH)):
        say(f"checking {at * BATCH:,} of {len(verdicts):,} failed runs")
        notes = client.results.get_many(SENT_KEY + run.new_id for run in some)
        successful = succeeded_ids(client, [run.full_id for run in some])
        successful |= succeeded_ids(client, [e.new_id for e in some if e.full_id in successful])
        places = client.find_tasks(id for run in some for id in (run.full_id, run.new_id) if id)
        letters = find_dead_letters(client, some, places)
        kept = {run: _claim_ids(run, places.get(run.full_id, ())) for run in some}
        claims = kept_messages.read_claims(client, (id for ids in kept.values() for id in ids))
        for run, note in zip(some, notes, strict=True):
            own = places.get(run.full_id, [])
            if lost := sum(place.queue == LOST_TASKS for place in own):
                chosen.still_kept.add(run.task_id)
                if lost > 1:
                    chosen.reused.add(run.task_id)
            for claim in filter(None, map(claims.get, kept[run])):
                if claim.task_id == run.new_id:
                    started_ms[run] = claim.at_ms
            is_retried = note is not None or places[run.new_id] or run.new_id in successful
            if run.full_id in successful and not is_retried:  # a retry stores its result there too
                verdicts[run] = Verdict.SUCCEEDED
            elif is_retried or not letters.issuperset(own) or run.kept not in (None, *own):
                verdicts[run] = Verdict.ALREADY
                if is_retried and run in started_ms:
                    chosen.leftovers.append(run)
            elif own:
                chosen.letters[run.task_id] = own
    verdicts |= dict.fromkeys(canceled_runs(client, chosen.runs(Verdict.SENT)), Verdict.CANCELED)
    left = chosen.runs(Verdict.SENT)
    last, succeeded = latest_final_runs(client, left, say)
    # Read this after the search, so that it covers the deletions that the search has missed.
    if not left:
        return chosen
    size = client.tasks.size()
    runs_ms, failures_ms = complete_since(size)
    undeduplicated_ms = time.time() * 1000 - DAY_MS + SLACK_MS
    missing = {name for name in {queue or run.queue for run in left} if not has_queue(client, name)}
    for run in left:
        if succeeded.get(run.task_id, -1) >= run.ended_ms:
            verdicts[run] = Verdict.SUCCEEDED
        elif later_run(run, last) or run.new_id in last:
            verdicts[run] = Verdict.ALREADY
            if run.new_id in last and run in started_ms:
                chosen.leftovers.append(run)
        elif not run.has_message:
            verdicts[run] = Verdict.WITHOUT_MESSAGE
        elif (queue or run.queue) in missing:
            verdicts[run] = Verdict.WITHOUT_QUEUE
        elif started_ms.get(run, math.inf) < undeduplicated_ms:
            if find_gap(size, TaskFilter(since_ms=started_ms[run])):
                verdicts[run] = Verdict.UNVERIFIED
        elif run.task_id in chosen.still_kept or not run.is_recorded:
            continue  # a success or a retry would have removed the kept message
        elif run.ended_ms < (failures_ms if run.is_retained else runs_ms):
            verdicts[run] = Verdict.UNVERIFIED
    return chosen


def canceled_runs(client: Client, runs: Sequence[FailedRun]) -> list[FailedRun]:
    """Return the runs that belong to a canceled workflow, whose retries no worker would start."""
    ids = (id for run in runs for id in (run.full_id, *run.workflow_ids))
    canceled = canceled_among(client, ids).keys() if runs else set()
    return [run for run in runs if not canceled.isdisjoint((run.full_id, *run.workflow_ids))]


def _own_letters(run: FailedRun, letters: Collection[Found]) -> list[Found]:
    """Return the letters that a retry replaces. Other lost calls with the same ID stay kept."""
    lost = [place for place in letters if place.queue == LOST_TASKS]
    own = run.kept if run.kept in lost else max(lost, key=lambda place: place.id, default=None)
    return [place for place in letters if place.queue != LOST_TASKS or place == own]


def _claim_ids(run: FailedRun, places: Iterable[Found]) -> list[str]:
    return [own_retry_id(place, run.full_id) for place in places if is_kept(place)]


class _StoredState(msgspec.Struct):
    status: str


def succeeded_ids(client: Client, task_ids: Iterable[str]) -> set[str]:
    """Return the task ids whose stored result is a readable success."""
    return {id for id, state in stored_states(client, task_ids).items() if state == "SUCCESS"}


def stored_states(client: Client, task_ids: Iterable[str]) -> dict[str, str | None]:
    """Return the state of each task with a stored result, or None if that result is not JSON.

    Ids that are too long for a result store key are skipped.
    """
    ids = [id for id in task_ids if len((RESULT_KEY + id).encode()) <= KEY_BYTES_MAX]
    results = client.results.get_many(RESULT_KEY + id for id in ids)
    return {id: _state_in(result) for id, result in zip(ids, results, strict=True) if result}


def _state_in(result: bytes) -> str | None:
    try:
        return str(decode_task_json(result, _StoredState).status)
    except UNREADABLE:
        return None


def find_dead_letters(
    client: Client, runs: Iterable[FailedRun], places: Mapping[str, list[Found]]
) -> set[Found]:
    """Return the failed runs' dead letters. `places` maps task ids to message locations."""
    letters: set[Found] = set()
    elsewhere: dict[str, dict[int, Found]] = {}
    for run in runs:
        for place in places.get(run.full_id, ()):
            if place.state == "parked" or is_kept(place):
                letters.add(place)
            elif place.state == "ready" and place.queue != run.queue:
                elsewhere.setdefault(place.queue, {})[place.id] = place
    use_of = StatusContext(client).use_of
    for queue, found in elsewhere.items():
        with suppress(NotFound, ResourceLocked):
            seen = messages_by_id(client, queue, found)
            letters.update(found[each.id] for each in seen if is_dead_letter(each, use_of))
    return letters


def has_queue(client: Client, queue: str) -> bool:
    try:
        client.declare_queue(queue, passive=True)
    except NotFound:
        return False
    except ResourceLocked:  # it exists, but is exclusive to another session
        pass
    return True


# --- sending ------------------------------------------------------------------------------


def send_retries(
    client: Client,
    chosen: Selection,
    say: ProgressReporter = ignore_progress,
    *,
    start_over: bool = False,
    queue: str = "",
) -> None:
    """Retry the runs whose verdict is `SENT`, newest first.

    Unique tasks follow at the end, oldest first, so that their newest arguments run last.

    Verdicts are updated for runs that another caller has retried in the meantime. After an error,
    call `select_retries` and `send_retries` again to process the rest.
    """
    remove_leftovers(client, chosen)
    runs = chosen.runs(Verdict.SENT)
    left, sent = set(runs), 0
    if runs:
        audit_bulk_retry(client, chosen.wanted, len(runs))

    def messages() -> Iterator[NewMessage]:
        unique: list[NewMessage] = []
        for run, old, priority in _old_messages(client, chosen.wanted, runs):
            left.remove(run)
            content = build_retry_message(old, run.new_id, start_over=start_over)
            message = NewMessage(run, content, priority)
            if content.headers.get(UNIQUE) is None:
                yield message
            else:
                content.headers[CALLED_AT] = content.headers.get(CALLED_AT) or run.ended_ms
                unique.append(message)
        unique.reverse()  # for calls made in the same millisecond
        yield from sorted(unique, key=lambda each: each.content.headers[CALLED_AT])

    for some in _batches(messages()):
        try:
            send_retry_batch(client, chosen, some, queue)
        except Refused as error:
            rest = "some tasks may have been sent; retry with the same filters to send the rest"
            raise type(error)(f"{error}; {rest}", error.code) from error
        sent += len(some)
        say(f"sent {sent:,} of {len(runs):,} tasks")
    # The messages of the remaining runs have been removed since they were selected.
    for run in left:
        chosen.verdicts[run] = Verdict.ALREADY if run.kept else Verdict.WITHOUT_MESSAGE
        if run.kept:
            chosen.still_kept.discard(run.task_id)


def _old_messages(
    client: Client, wanted: TaskFilter, runs: Sequence[FailedRun]
) -> Iterator[tuple[FailedRun, Content, int]]:
    """Yield each run with its message and priority, unless the message has been removed."""
    recorded = {run.new_id: run for run in runs if run.kept is None}
    for found, copy in client.tasks.kept(wanted) if recorded else ():
        if (
            copy
            and (old := decode_kept_message(copy))
            and (run := recorded.pop(retry_id(found), None))
        ):
            yield run, old, copy.priority
        if not recorded:
            break
    by_place = {run.kept: run for run in runs if run.kept}
    for place, content in kept_messages.read_contents(client, by_place):
        yield by_place[place], content, by_place[place].priority


def _batches(messages: Iterable[NewMessage]) -> Iterator[list[NewMessage]]:
    batch: list[NewMessage] = []
    size = 0
    for message in messages:
        batch.append(message)
        size += len(message.content.body)
        if len(batch) == BATCH or size >= BATCH_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def remove_leftovers(client: Client, chosen: Selection) -> None:
    """Finish the retries that were interrupted after they had published their task."""
    for some in chunked(chosen.leftovers, BATCH):
        queues = client.results.get_many(CLAIM_KEY + run.new_id for run in some)
        names = [(each or b"").decode(errors="replace") for each in queues]
        sent = {run: name or run.queue for run, name in zip(some, names, strict=True)}
        _store_notes(client, sent, sent)
        places = client.find_tasks(run.full_id for run in some)
        own = {
            id: (run.new_id, place)
            for run in some
            for place in places[run.full_id]
            for id in _claim_ids(run, [place])
        }
        claims = kept_messages.read_claims(client, own)
        claimed = [id for id, claim in claims.items() if claim.task_id == own[id][0]]
        remove_dead_letters(client, [own[id][1] for id in claimed])  # not those of a later failure
        kept_messages.delete_claims(client, claimed)


def _store_notes(
    client: Client, queues: Mapping[FailedRun, str], kept: Container[FailedRun]
) -> list[FailedRun]:
    """Record the runs' retries, and return those that another caller had recorded.

    The retry of a `kept` task is also recorded by the task's ID, which outlives the history.
    """
    put, ttl = client.results.put_nowait, _note_ttl(client)
    notes = {run: msgspec.json.encode(Note(run.new_id, queue)) for run, queue in queues.items()}
    by_run = {run: put(SENT_KEY + run.new_id, notes[run], ttl=ttl, final=True) for run in notes}
    by_id = [put(SENT_KEY + note_id(e.full_id), notes[e], ttl=ttl) for e in notes if e in kept]
    for write in by_id:
        write.wait()
    return [run for run, write in by_run.items() if not write.wait()]


def audit_bulk_retry(client: Client, wanted: TaskFilter, count: int) -> None:
    """Record a bulk retry in the audit log, since individual publishes are not logged."""
    given = {name: value for name, value in asdict(wanted).items() if value}
    if wanted.states:
        given["states"] = ",".join(STATE_NAMES[state] for state in wanted.states)
    client.call(lambda seq: AnnounceAgain(seq, given, count), None)


def send_retry_batch(
    client: Client, chosen: Selection, messages: Sequence[NewMessage], queue: str = ""
) -> None:
    """Publish one batch of retries, to `queue` or by default to each run's original queue."""
    results = client.results
    queues = _claim_queues(client, {each.run.new_id: queue or each.run.queue for each in messages})
    runs = [each.run for each in messages]
    letters = {run: _own_letters(run, chosen.letters.get(run.task_id, ())) for run in runs}
    claim_ids = {run: _claim_ids(run, letters[run]) for run in runs}
    # Claim before the check for removed messages, because a finished retry deletes its claim.
    left = _runs_claimed_by_others(client, claim_ids)
    left |= _runs_with_moved_dead_letters(client, chosen, runs)
    chosen.still_kept -= {run.task_id for run in runs}
    chosen.verdicts |= dict.fromkeys(left, Verdict.ALREADY)
    messages = [each for each in messages if each.run not in left]
    pipeline = client.pipeline()
    pending = [
        pipeline.publish(
            content,
            routing_key=queues[run.new_id],
            mandatory=True,
            priority=priority,
            options={"key": task_key(run.new_id), "dedup_id": run.new_id, "dedup_ms": DAY_MS},
        )
        for run, content, priority in messages
    ]
    notes, refusal = {}, None
    for (run, _, _), confirm in zip(messages, pending, strict=True):
        try:
            confirm.wait()
        except Refused as error:
            refusal = refusal or error
            results.delete(CLAIM_KEY + run.new_id)
            kept_messages.delete_claims(client, claim_ids[run])
        else:
            notes[run] = queues[run.new_id]
    noted = _store_notes(client, notes, {run for run in notes if claim_ids[run]})
    chosen.verdicts |= dict.fromkeys(noted, Verdict.ALREADY)
    remove_dead_letters(client, [place for run in notes for place in letters[run]])
    kept_messages.delete_claims(client, [id for run in notes for id in claim_ids[run]])
    if refusal is not None:
        raise refusal


def _runs_claimed_by_others(client: Client, ids: Mapping[FailedRun, list[str]]) -> set[FailedRun]:
    """Claim the runs' kept messages. Return the runs that are being retried under another ID."""
    wishes = {id: run.new_id for run, own in ids.items() for id in own}
    taken = kept_messages.store_claims(client, wishes)
    return {
        run
        for run, own in ids.items()
        for id in own
        if (claim := taken.get(id)) and claim.task_id != run.new_id and must_adopt(run, id, claim)
    }


def _runs_with_moved_dead_letters(
    client: Client, chosen: Selection, runs: Sequence[FailedRun]
) -> set[FailedRun]:
    """Return the runs whose dead letters were moved after the runs were selected.

    These tasks may run again without a retry, for example because they were redriven.
    """
    before = {
        run: set(chosen.letters[run.task_id]) for run in runs if run.task_id in chosen.letters
    }
    now = client.find_tasks(run.full_id for run in before) if before else {}
    return {run for run, places in before.items() if set(now.get(run.full_id, ())) != places}


def _claim_queues(client: Client, wishes: Mapping[str, str]) -> dict[str, str]:
    """Reserve a target queue for each retry, and return the queue to use for each new task id.

    If another caller has already reserved a queue for an id, that queue is used, because
    deduplication works only within a single queue.
    """
    results, queues = client.results, dict(wishes)
    claims = {
        id: results.put_nowait(CLAIM_KEY + id, queue.encode(), ttl=DAY_MS / 1000, final=True)
        for id, queue in wishes.items()
    }
    taken = [id for id, claim in claims.items() if not claim.wait()]
    for id, queue in zip(taken, results.get_many(CLAIM_KEY + id for id in taken), strict=True):
        if queue is not None:
            queues[id] = queue.decode(errors="replace")
    return queues


def remove_dead_letters(client: Client, letters: Collection[Found]) -> None:
    """Remove dead letters, so that a redrive cannot run their tasks again."""
    for queue in {place.queue for place in letters}:
        with suppress(NotFound):
            client.remove_messages(queue, [place.id for place in letters if place.queue == queue])


def _note_ttl(client: Client, timeout: float | None = None) -> float:
    """Return the TTL in seconds for a retry record, which must outlast the run in the history."""
    return (client.tasks.size(timeout=timeout).keep_ms + DAY_MS) / 1000


def record_retry(client: Client, run: FailedRun, queue: str, new_id: str) -> None:
    """Record that a failed run was retried under a caller-chosen id, and drop its dead letters."""
    note, ttl = msgspec.json.encode(Note(new_id, queue)), _note_ttl(client)
    client.results.put(SENT_KEY + run.new_id, note, ttl=ttl, final=True, unless_final=False)
    letters = _own_letters(run, find_dead_letters(client, [run], client.find_tasks([run.full_id])))
    if any(map(is_kept, letters)):
        client.results.put(SENT_KEY + note_id(run.full_id), note, ttl=ttl)
    remove_dead_letters(client, letters)
    kept_messages.delete_claims(client, _claim_ids(run, letters))


def read_retry_note(client: Client, new_id: str) -> Note | None:
    """Return the record of a run's retry, or None. `new_id` comes from `retry_id`."""
    return decode_or_none(client.results.get(SENT_KEY + new_id), Note)


def read_retry_notes(client: Client, new_ids: Iterable[str]) -> list[Note | None]:
    """Return the result of `read_retry_note` for each ID."""
    notes = client.results.get_many(SENT_KEY + id for id in new_ids)
    return [decode_or_none(note, Note) for note in notes]
