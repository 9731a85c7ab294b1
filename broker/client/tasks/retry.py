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
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from msgspec.structs import asdict, replace

from broker.client.queues.messages import Found
from broker.client.queues.selection import messages_by_id
from broker.client.session.checks import KEY_BYTES_MAX, chunked, decode_or_none
from broker.client.tasks.gaps import complete_since
from broker.client.tasks.retry_effects import EffectReader
from broker.client.tasks.retry_message import build_retry_message, decode_kept_message, retry_id
from broker.client.tasks.runs import TaskRun
from broker.client.tasks.status_context import StatusContext
from broker.errors import InvalidArgument, NotFound, Refused, ResourceLocked
from broker.protocol import Content, task_key
from broker.task_model.dead_letters import is_dead_letter
from broker.task_model.links import REPAIRS_PART, UNKNOWN_LINKS, Links, read_links
from broker.task_model.task_json import UNREADABLE, decode_task_json
from broker.wire.secret_arguments import NOT_KEPT
from broker.wire.task_ends import (
    FAILED,
    FINAL_STATES,
    RESULT_KEY,
    RETRIABLE,
    STATE_NAMES,
    is_failed_body,
)
from broker.wire.tasks import DAY_MS, AnnounceAgain, HistoryGap, TaskFilter
from broker.wire.unique import CALLED_AT, UNIQUE

if TYPE_CHECKING:
    from broker.client.client import Client

RUNS_MAX: Final = 200_000
"""Maximum number of failed runs that one bulk retry can cover."""
BATCH: Final = 200
SEARCH_US: Final = 4000
PASS_US: Final = 0.007
READ_US: Final = 15
"""Approximate times, in microseconds, to start a history search, skip a run and read a run."""
READ_REPEAT_US: Final = 300
"""The same to read a run for `TaskFilter.repeats`, which is often the only one in its block."""
UNCHECKED_RUNS: Final = 4096
"""Typical number of runs that are too recent for `TaskFilter.repeats` to skip them."""
CLAIM_KEY: Final = "raftmq-again-queue-"
SENT_KEY: Final = "raftmq-again-sent-"
"""Prefixes of the result store keys for a retry's target queue and for its `Note`.

Each prefix is followed by the id of the new task.
"""

_FAILED_NAMES: Final = tuple(STATE_NAMES[state] for state in FAILED)

ProgressReporter = Callable[[str], object]


class OverBudget(Exception):
    """A search for later runs would take longer than its caller allows."""


class Verdict(Enum):
    """The outcome of trying to retry a failed run."""

    SENT = "sent"
    ALREADY = "already"  #: already retried, or the same id has a later run or is queued
    SUCCEEDED = "succeeded"  #: a task with the same id has succeeded
    WITHOUT_MESSAGE = "without_message"
    WITHOUT_QUEUE = "without_queue"
    UNVERIFIED = "unverified"  #: later runs have been deleted, so it may have succeeded since
    SKIPPED_ERRBACKS = "skipped_errbacks"  #: its errbacks have run, or are unknown


class FailedRun(NamedTuple):
    """The fields of a failed run that are needed to decide on a retry."""

    task_id: str
    task: str
    queue: str
    ended_ms: int
    new_id: str
    is_lost: bool
    has_message: bool
    long_id: str = ""  #: the full task id, if the history truncated it to `task_id`
    keeps_arguments: bool = True  #: false if `keep_arguments=False` applied to the run
    is_retained: bool = False  #: the history keeps its later runs for longer than other runs
    links: Links = UNKNOWN_LINKS
    is_chord_body: bool = False  #: it was never sent, and runs once its chord is repaired

    @classmethod
    def from_run(
        cls, run: TaskRun, *, has_message: bool, content: Content | None = None
    ) -> FailedRun:
        """Build a `FailedRun` from a history entry and, if available, its message `content`."""
        id = None if content is None else content.headers["id"]
        long_id = id if isinstance(id, str) and id != run.task_id else ""
        new_id, is_lost = retry_id(run), run.state == "lost"
        known = run.task_id, run.task, run.queue, run.ended_ms
        kept = run.arguments != NOT_KEPT, run.state in _FAILED_NAMES
        links = UNKNOWN_LINKS if content is None else _links_of_retry(content)
        is_body = is_failed_body(run.sent_ms, run.error)
        return cls(*known, new_id, is_lost, has_message, long_id, *kept, links, is_body)

    @property
    def full_id(self) -> str:
        """The untruncated task id, as used by queues and the result store."""
        return self.long_id or self.task_id


def _links_of_retry(content: Content) -> Links:
    headers = content.headers
    links = read_links(headers, content.body, content.properties)
    # To repair the chord of a chain, a retry must mark the last step in the body.
    can_repair = not links.is_opaque or headers.get("group") or REPAIRS_PART in headers
    return links if can_repair else links.without_chord_steps()


@dataclass(slots=True)
class Selection:
    """The failed runs selected for a bulk retry, each with the decision on whether to retry it."""

    wanted: TaskFilter  #: bounded so that it excludes later failures
    verdicts: dict[FailedRun, Verdict] = field(default_factory=dict)  #: newest first
    letters: dict[str, list[Found]] = field(default_factory=dict)  #: dead letters, by task id
    gap: HistoryGap | None = None  #: set if matching runs may have been deleted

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


def _ignore_progress(text: str) -> None:
    pass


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
        `without_queue`, `unverified` and `skipped_errbacks`. Runs that have been deleted from the
        history are not counted; see `Tasks.gap`.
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
    say: ProgressReporter = _ignore_progress,
    accepts: Callable[[TaskRun], bool] = lambda run: True,
) -> Selection:
    """Find the failed runs that match a filter and decide which to retry, without sending any.

    `say` is called with a progress message after each step. `accepts` narrows the filter.
    """
    wanted = replace(wanted, states=wanted.states or FAILED)
    if not set(wanted.states) <= set(RETRIABLE):
        raise InvalidArgument(
            "only tasks whose state is failure, rejected, lost or expected can be retried"
        )
    began_ms = int(time.time() * 1000)
    kept = client.tasks.kept(wanted, progress=lambda left: say(f"searching: {left:,} runs left"))
    kept = (each for each in kept if accepts(each[0]))
    contents = ((run, decode_kept_message(message)) for run, message in islice(kept, RUNS_MAX + 1))
    runs = [
        FailedRun.from_run(run, has_message=content is not None, content=content)
        for run, content in contents
    ]
    if len(runs) > RUNS_MAX:
        raise InvalidArgument(
            f"more than {RUNS_MAX:,} failed runs match: narrow the range with since and until"
        )
    until_ms = max((run.ended_ms + 1 for run in runs), default=wanted.until_ms or began_ms)
    chosen = Selection(replace(wanted, until_ms=until_ms), gap=client.tasks.gap(wanted))
    return assign_verdicts(client, chosen, runs, say)


def assign_verdicts(
    client: Client,
    chosen: Selection,
    runs: Sequence[FailedRun],
    say: ProgressReporter = _ignore_progress,
    queue: str = "",
) -> Selection:
    """Decide whether each failed run should be retried, record this in `chosen` and return it.

    `queue` is the target for all runs, or "" to use each run's original queue.
    """
    verdicts = chosen.verdicts = dict.fromkeys(runs, Verdict.SENT)
    # Check the queues before the history, so that a task that finishes in between is not missed.
    for at, some in enumerate(chunked(verdicts, BATCH)):
        say(f"checking {at * BATCH:,} of {len(verdicts):,} failed runs")
        notes = client.results.get_many(SENT_KEY + run.new_id for run in some)
        successful = succeeded_ids(client, [run.full_id for run in some])
        successful |= succeeded_ids(client, [e.new_id for e in some if e.full_id in successful])
        places = client.find_tasks(id for run in some for id in (run.full_id, run.new_id) if id)
        letters = find_dead_letters(client, some, places)
        for run, note in zip(some, notes, strict=True):
            own = places.get(run.full_id, [])
            is_retried = note is not None or places[run.new_id] or run.new_id in successful
            if run.full_id in successful and not is_retried:  # a retry stores its result there too
                verdicts[run] = Verdict.SUCCEEDED
            elif is_retried or not letters.issuperset(own):
                verdicts[run] = Verdict.ALREADY
            elif own:
                chosen.letters[run.task_id] = own
    left = chosen.runs(Verdict.SENT)
    last, succeeded = latest_final_runs(client, left, say)
    # Read this after the search, so that it covers the deletions that the search has missed.
    runs_ms, failures_ms = complete_since(client.tasks.size()) if left else (0, 0)
    missing = {name for name in {queue or run.queue for run in left} if not has_queue(client, name)}
    for run in left:
        if succeeded.get(run.task_id, -1) >= run.ended_ms:
            verdicts[run] = Verdict.SUCCEEDED
        elif later_run(run, last) or run.new_id in last:
            verdicts[run] = Verdict.ALREADY
        elif not run.has_message:
            verdicts[run] = Verdict.WITHOUT_MESSAGE
        elif (queue or run.queue) in missing:
            verdicts[run] = Verdict.WITHOUT_QUEUE
        elif run.ended_ms < (failures_ms if run.is_retained else runs_ms):
            verdicts[run] = Verdict.UNVERIFIED
    return chosen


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
            if place.state == "parked":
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


def latest_final_runs(
    client: Client,
    runs: Sequence[FailedRun],
    say: ProgressReporter = _ignore_progress,
    budget_us: float = math.inf,
) -> tuple[dict[str, TaskRun], dict[str, int]]:
    """Look up when the given failed tasks and their retries last finished and last succeeded.

    Return the last final run and the time of the last success, each by task id.

    Raises:
        OverBudget: Every way to search is estimated to take longer than `budget_us`.
    """
    last: dict[str, TaskRun] = {}
    succeeded: dict[str, int] = {}
    ids = {id for run in runs for id in (run.task_id, run.new_id)}
    for found in _later_runs(client, runs, say, budget_us):
        if found.task_id in ids:
            last.setdefault(found.task_id, found)
            if found.state == "success":
                succeeded.setdefault(found.task_id, found.ended_ms)
    return last, succeeded


def later_run(run: FailedRun, last: Mapping[str, TaskRun]) -> TaskRun | None:
    """Return the task's entry in the first result of `latest_final_runs`, if it follows `run`."""
    found = last.get(run.task_id)
    return found if found is not None and found.ended_ms > run.ended_ms else None


def _later_runs(
    client: Client, runs: Sequence[FailedRun], say: ProgressReporter, budget_us: float
) -> Iterator[TaskRun]:
    """Yield runs that include the later final runs of these tasks, each task's newest first.

    One search for `repeats` skips the successes of all other tasks. It is abandoned if separate
    searches are cheaper, because there are many other failures or the nodes ignore the hint.
    """
    if len(runs) > 1 and all(run.is_retained for run in runs):
        say("searching for later runs")
        since_ms = min(run.ended_ms for run in runs)
        wanted = TaskFilter(since_ms=since_ms, states=FINAL_STATES, repeats=True)
        later = client.tasks.history(wanted, limit=1, within=0, check_gap=False).left
        separate_us = min(len(runs) * (SEARCH_US + later * PASS_US), later * READ_US)
        most = UNCHECKED_RUNS + 2 * len(runs) + int(separate_us / READ_REPEAT_US)
        found = client.tasks.runs(wanted)
        yield from islice(found, int(min(most, budget_us / READ_US)))
        if next(found, None) is None:
            return
    for wanted in _history_filters(client, runs, say, budget_us):
        yield from client.tasks.runs(wanted)


def _history_filters(
    client: Client, runs: Sequence[FailedRun], say: ProgressReporter, budget_us: float
) -> Iterator[TaskFilter]:
    """Yield history filters that find later runs of these tasks that reached a final state.

    For each task name, choose the cheaper strategy: one search per id, which skips nearly all
    history blocks, or a single search that reads every run with that name.
    """
    by_name: dict[str, list[FailedRun]] = {}
    for run in runs:
        by_name.setdefault(run.task, []).append(run)
    done = 0
    for name, named in by_name.items():
        whole = TaskFilter(
            since_ms=min(run.ended_ms for run in named),
            states=FINAL_STATES,
            task=name,
            repeats=all(run.is_retained for run in named),
        )
        later = client.tasks.history(whole, limit=1, within=0, check_gap=False).left
        separate_us, whole_us = len(named) * (SEARCH_US + later * PASS_US), later * READ_US
        budget_us -= min(separate_us, whole_us)
        if budget_us < 0:
            raise OverBudget
        if separate_us > whole_us:
            say(f"searching {later:,} history entries for later runs of {name}")
            yield whole
            done += len(named)
            continue
        for run in named:
            say(f"searching for later runs: {done:,} of {len(runs):,}")
            # A free-text search for the id also matches the task's children, including its retry.
            yield replace(whole, since_ms=run.ended_ms, text=run.task_id)
            done += 1


# --- sending ------------------------------------------------------------------------------


def send_retries(
    client: Client,
    chosen: Selection,
    say: ProgressReporter = _ignore_progress,
    *,
    start_over: bool = False,
) -> None:
    """Retry the runs whose verdict is `SENT`, newest first.

    Unique tasks follow at the end, oldest first, so that their newest arguments run last.

    Verdicts are updated for runs that another caller has retried in the meantime. After an error,
    call `select_retries` and `send_retries` again to process the rest.
    """
    left = {run.new_id: run for run in chosen.runs(Verdict.SENT)}
    total, sent = len(left), 0
    if total:
        audit_bulk_retry(client, chosen.wanted, total)

    def messages() -> Iterator[NewMessage]:
        unique: list[NewMessage] = []
        for found, kept in client.tasks.kept(chosen.wanted):
            if (
                kept
                and (old := decode_kept_message(kept))
                and (run := left.pop(retry_id(found), None))
            ):
                content = build_retry_message(old, run.new_id, start_over=start_over)
                message = NewMessage(run, content, kept.priority)
                if content.headers.get(UNIQUE) is None:
                    yield message
                else:
                    content.headers[CALLED_AT] = content.headers.get(CALLED_AT) or run.ended_ms
                    unique.append(message)
            if not left:
                break
        unique.reverse()  # for calls made in the same millisecond
        yield from sorted(unique, key=lambda each: each.content.headers[CALLED_AT])

    for some in chunked(messages() if left else (), BATCH):
        try:
            send_retry_batch(client, chosen, some)
        except Refused as error:
            rest = "some tasks may have been sent; retry with the same filters to send the rest"
            raise type(error)(f"{error}; {rest}", error.code) from error
        sent += len(some)
        say(f"sent {sent:,} of {total:,} tasks")
    # The remaining runs have been dropped from the history since they were selected.
    chosen.verdicts |= dict.fromkeys(left.values(), Verdict.WITHOUT_MESSAGE)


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
    ttl = _note_ttl(client)
    left = _runs_with_moved_dead_letters(client, chosen, [each.run for each in messages])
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
        else:
            note = msgspec.json.encode(Note(run.new_id, queues[run.new_id]))
            notes[run] = results.put_nowait(SENT_KEY + run.new_id, note, ttl=ttl, final=True)
    chosen.verdicts |= {run: Verdict.ALREADY for run, put in notes.items() if not put.wait()}
    remove_dead_letters(
        client, [place for run in notes for place in chosen.letters.get(run.task_id, ())]
    )
    if refusal is not None:
        raise refusal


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


def _note_ttl(client: Client) -> float:
    """Return the TTL in seconds for a retry record, which must outlast the run in the history."""
    return (client.tasks.size().keep_ms + DAY_MS) / 1000


def record_retry(client: Client, run: FailedRun, queue: str, new_id: str) -> None:
    """Record that a failed run was retried under a caller-chosen id, and drop its dead letters."""
    note, ttl = msgspec.json.encode(Note(new_id, queue)), _note_ttl(client)
    client.results.put(SENT_KEY + run.new_id, note, ttl=ttl, final=True, unless_final=False)
    remove_dead_letters(client, find_dead_letters(client, [run], client.find_tasks([run.full_id])))


def read_retry_note(client: Client, new_id: str) -> Note | None:
    """Return the record of a run's retry, or None. `new_id` comes from `retry_id`."""
    return decode_or_none(client.results.get(SENT_KEY + new_id), Note)


def read_retry_notes(client: Client, new_ids: Iterable[str]) -> list[Note | None]:
    """Return the result of `read_retry_note` for each ID."""
    notes = client.results.get_many(SENT_KEY + id for id in new_ids)
    return [decode_or_none(note, Note) for note in notes]
