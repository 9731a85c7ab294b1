"""Erases runs from the task history, with their last errors, results and dead letters.

A run is erased after its result and dead letters, because it is the only reference to them.
Repeating an interrupted erasure therefore completes it.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import asdict

from broker.client.queues.messages import Found
from broker.client.queues.statuses import own_queues, require_counts
from broker.client.schedule_store import ScheduleStore, applications
from broker.client.schedules import Entry, encode_entry
from broker.client.session.checks import KEY_BYTES_MAX, chunked
from broker.errors import DeadlineExceeded, InvalidArgument, PreconditionFailed
from broker.tasks.model.chord_keys import BODY
from broker.tasks.repair.erase_messages import matching_kept_tasks, search_queue
from broker.tasks.repair.failed_runs import FailedRun, ProgressReporter, latest_final_runs
from broker.tasks.repair.kept import KeptTask
from broker.tasks.repair.retry import (
    BATCH,
    find_dead_letters,
    read_retry_notes,
    remove_dead_letters,
    stored_states,
)
from broker.tasks.repair.retry_message import retry_id
from broker.text.phrases import Phrase
from broker.wire import erasure as wire
from broker.wire.erasure import ERASED_MAX, ChordCopy, Erasable, Remaining, Source
from broker.wire.task_ends import FAILED, PROGRESS_KEY, RESULT_KEY, EndState, ResultPlace
from broker.wire.tasks import TaskFilter
lazy from broker.client.client import Client

STALLED_S: Final = 120.0
"""Maximum time to wait for the cluster to complete one batch."""
ENTRIES_NAMED_MAX: Final = 100
TASKS_NAMED_MAX: Final = 1000
_UNSUCCESSFUL: Final = (*FAILED, EndState.REVOKED)  # expired and dropped tasks are revoked


class Erased(msgspec.Struct, kw_only=True):
    """The amount of data that an erasure deleted, or would delete."""

    runs: int = 0
    results: int = 0
    dead_letters: int = 0
    last_errors: int = 0  #: error messages in the task statistics that match on their own
    names: dict[str, int] = {}  #: number of runs, by task name
    chords: int = 0  #: failed chords, which can no longer be repaired
    remaining: Remaining = msgspec.field(default_factory=Remaining)


def erase_runs(
    client: Client,
    wanted: TaskFilter,
    *,
    dry_run: bool = False,
    selects_task: Callable[[str], bool] = lambda name: True,
    progress: ProgressReporter = lambda text: None,
    embedded: bool = False,
) -> Erased:
    """Delete the runs that match a filter, with their last errors, results and dead letters.

    This requires the operator role. It is idempotent: after an error, repeat the call.

    Args:
        client: The client to use.
        wanted: Selects the runs. `text` must occur as a phrase, which may also be in a traceback
            or a stored message. If it is the only filter, all results, dead letters and failed
            chords that contain it are deleted.
        dry_run: Count the matches without deleting anything.
        selects_task: Restricts the erasure to some task names.
        progress: Receives a status message after each step.
        embedded: Also erase an address within a longer name, such as `ann@example.org.csv` or
            another person's `mary.ann@example.org`. Otherwise it is reported in `remaining`.

    Raises:
        InvalidArgument: The filter is empty.
        DeadlineExceeded: The cluster has stored a part of the erasure, but cannot complete it yet.
    """
    filters = [name for name, value in asdict(wanted).items() if value]
    if not filters:
        raise InvalidArgument("the filter is empty: to erase all runs, set until_ms to now")
    if wanted.text and not any(map(str.isalnum, wanted.text)):
        raise InvalidArgument("text must contain a letter or a digit")
    erasure = _Erasure(client, ",".join(filters), dry_run=dry_run, embedded=embedded)
    remaining = erasure.erased.remaining
    if filters == ["text"]:
        text = wanted.text.strip()
        wider = Phrase(text, embedded=True)
        erasure.add_queues(Phrase(text, embedded=embedded), wider, progress)
        _find_schedule_entries(client, wider, remaining)
        for step in _search(client, Source.RESULTS, wanted, progress):
            erasure.add_results(erasure.select(Source.RESULTS, step.found))
            remaining.large_results += step.unsearched.large_results
    else:
        progress("searching the kept tasks")
        kept = matching_kept_tasks(client, wanted, embedded=embedded)
        erasure.add_kept_tasks(each for each in kept if selects_task(each.end.task))
    truncated, unreadable = Counter[str](), Counter[str]()
    unreadable_results: dict[str, str] = {}
    for source, add in ((Source.LAST_ERRORS, erasure.add_errors), (Source.RUNS, erasure.add_runs)):
        for step in _search(client, source, wanted, progress):
            add(erasure.select(source, [each for each in step.found if selects_task(each.task)]))
            truncated.update(step.truncated)
            unreadable.update(step.unsearched.messages)
            unreadable_results |= _with_results(client, step.unsearched.results)

    def selected(counts: Counter[str]) -> dict[str, int]:
        return {name: count for name, count in counts.most_common() if selects_task(name)}

    remaining.truncated_runs, remaining.unreadable_runs = selected(truncated), selected(unreadable)
    remaining.unreadable_results = selected(Counter(unreadable_results.values()))
    remaining.external_results = len(erasure.external)
    remaining.external_task_ids = _first_ids(erasure.external)
    if filters == ["task_id"]:
        erasure.report_running({wanted.task_id})
    erasure.flush()
    remaining.messages = dict(Counter(sorted(each.queue for each in erasure.live_messages)))
    remaining.unreadable_messages = dict(Counter(sorted(e.queue for e in erasure.unreadable)))
    remaining.unfinalized_tasks = sum(require_counts(q).unfinalized for q in own_queues(client))
    remaining.task_ids = _first_ids(erasure.live_messages.values())
    remaining.embedded = len(erasure.embedded)
    remaining.embedded_task_ids = _first_ids(erasure.embedded.values())
    return erasure.erased


def _with_results(client: Client, runs: Sequence[tuple[str, str]]) -> dict[str, str]:
    """Of (task name, task ID) pairs, return the names of those that have a result, by ID."""
    values = client.results.get_many([RESULT_KEY + id for _, id in runs])
    return {id: name for (name, id), value in zip(runs, values, strict=True) if value is not None}


def _first_ids(ids: Iterable[str]) -> list[str]:
    return sorted(set(ids) - {""})[:TASKS_NAMED_MAX]


def _find_schedule_entries(client: Client, phrase: Phrase, remaining: Remaining) -> None:
    for application in applications(client):
        is_complete = True
        try:
            for name, entry in ScheduleStore(client, application).entries():
                is_complete &= isinstance(entry, Entry)
                text = encode_entry(entry).decode() if isinstance(entry, Entry) else ""
                if phrase.is_in(f"{name} {text}"):
                    remaining.schedule_entries += 1
                    if remaining.schedule_entries <= ENTRIES_NAMED_MAX:
                        remaining.schedule_names.setdefault(application, []).append(name)
        except PreconditionFailed:  # a damaged schedule must not prevent the erasure
            is_complete = False
        if not is_complete:
            remaining.incomplete_schedules.append(application)


def _search(
    client: Client,
    source: Source,
    wanted: TaskFilter,
    progress: ProgressReporter,
) -> Iterator[wire.FoundErasable]:
    after: tuple[int, ...] | None = ()
    is_address = "@" in wanted.text
    while after is not None:
        build = partial(
            wire.FindErasable, source=source, filter=wanted, after=after, embedded=is_address
        )
        step = msgspec.convert(client.call(build, None), wire.FoundErasable)
        what = source.name.lower().replace("_", " ")
        progress(f"searching {what}" + (f": {step.left:,} left" if step.left else ""))
        yield step
        after = step.next


class _Erasure:
    """Counts the matches, and deletes them in batches unless this is a dry run."""

    def __init__(self, client: Client, filters: str, *, dry_run: bool, embedded: bool) -> None:
        self._client, self._filters, self._dry_run = client, filters, dry_run
        self.erased = Erased()
        #: Matches that are kept, unless a matching run shows that they are dead letters.
        self.live_messages: dict[Found, str] = {}
        #: The task ID of each record that is kept because the address is part of a longer name.
        self.embedded: dict[object, str] = {}
        self.unreadable: set[Found] = set()  #: messages that could not be searched, and are kept
        self.external: set[str] = set()  #: IDs of matching tasks with a result in another backend
        self._erases_embedded = embedded
        self._runs: list[tuple[int, int]] = []
        self._errors: dict[tuple[int, str, int], None] = {}
        self._counted_errors: set[tuple[int, str, int]] = set()
        self._counted_results: set[str] = set()  #: task IDs from the search of the results
        self._counted_letters: set[Found] = set()  #: only in a dry run, which finds them again
        self._counted_chord_keys: set[str] = set()
        self._is_unrecorded = False  #: data has been deleted since the last audit record

    def select(self, source: Source, found: list[Erasable]) -> list[Erasable]:
        """Return the matches to erase, and record the others as kept."""
        if self._erases_embedded:
            return found
        for each in found:
            if each.is_embedded and each.key not in self._counted_chord_keys:
                record = {
                    Source.RUNS: (each.shard, each.number),
                    Source.LAST_ERRORS: (each.shard, each.task, each.ended_ms),
                    Source.RESULTS: each.key or each.task_id,
                }[source]
                self.embedded[record] = each.task_id
        return [each for each in found if not each.is_embedded]

    def add_results(self, found: Sequence[Erasable]) -> None:
        ids = {each.task_id for each in found if not each.copy}
        self._delete_results(ids)
        self._counted_results |= ids
        for each in found:
            if each.copy and each.key not in self._counted_chord_keys:
                self._counted_chord_keys.add(each.key)
                self.embedded.pop(each.key, None)
                self._add_chord_copy(each.copy, each.key)

    def _add_chord_copy(self, copy: ChordCopy, key: str) -> None:
        if copy is ChordCopy.PART:
            self.erased.remaining.running_chords += 1
        elif copy is ChordCopy.OFFER:
            self._delete_keys([key])
        elif self._dry_run:
            self.erased.chords += 1
        else:
            self._is_unrecorded = True
            self._client.results.erase_nowait(key + BODY).wait()
            try:
                self._client.results.chord_end(key)
            except PreconditionFailed:  # a worker is sending the body right now
                self.erased.remaining.running_chords += 1
            else:
                self.erased.chords += 1

    def add_queues(self, phrase: Phrase, wider: Phrase, progress: ProgressReporter) -> None:
        """Delete the dead letters that contain the phrase, and count the other such messages."""
        remaining = self.erased.remaining
        for queue in map(require_counts, own_queues(self._client)):
            is_complete = True
            for page in search_queue(self._client, queue, phrase, wider, progress):
                self._delete_dead_letters(page.dead_letters)
                self.live_messages |= page.live_messages
                self.embedded.update(page.embedded.items())
                self.unreadable |= page.unreadable
                is_complete &= page.is_complete
            if not is_complete:
                remaining.incomplete_queues.append(queue.name)

    def add_kept_tasks(self, tasks: Iterable[KeptTask]) -> None:
        """Delete kept messages, which can outlive their runs, and the failures that they stored."""
        for some in chunked(tasks, ERASED_MAX):
            stored = stored_states(self._client, {each.full_id for each in some})
            self._delete_results({id for id, state in stored.items() if state == "FAILURE"})
            self._delete_dead_letters({each.place for each in some})

    def _delete_dead_letters(self, letters: set[Found]) -> None:
        for letter in letters:
            self.live_messages.pop(letter, None)
            self.embedded.pop(letter, None)
        self.unreadable -= letters
        self.erased.dead_letters += len(letters - self._counted_letters)
        if self._dry_run:
            self._counted_letters |= letters
        elif letters:
            self._is_unrecorded = True
            remove_dead_letters(self._client, letters)

    def add_errors(self, found: Sequence[Erasable]) -> None:
        for each in found:
            self._add_error(each)
            self._counted_errors.add((each.shard, each.task, each.ended_ms))
        self.erased.last_errors = len(self._counted_errors)

    def add_runs(self, found: Sequence[Erasable]) -> None:
        erased = self.erased
        for some in chunked(found, BATCH):
            self._delete_leftovers(some)
            for each in some:
                erased.runs += 1
                erased.names[each.task] = erased.names.get(each.task, 0) + 1
                if each.result is ResultPlace.ELSEWHERE:
                    self.external.add(each.long_id or each.task_id)
                if each.state in FAILED:
                    self._add_error(each)
                if len(self._runs) == ERASED_MAX:
                    self.flush()
                self._runs.append((each.shard, each.number))

    def _add_error(self, failure: Erasable) -> None:
        if len(self._errors) == ERASED_MAX:
            self.flush()
        self._errors[failure.shard, failure.task, failure.ended_ms] = None
        self.embedded.pop((failure.shard, failure.task, failure.ended_ms), None)

    def _delete_leftovers(self, runs: Sequence[Erasable]) -> None:
        """Delete the results and dead letters of these runs, but not those of other runs."""
        client = self._client
        failed = [
            FailedRun(run.task_id, run.task, run.queue, run.ended_ms, "", False, False, run.long_id)
            for run in runs
            if run.state in _UNSUCCESSFUL
        ]
        ids = {run.full_id for run in failed if run.full_id}
        letters = find_dead_letters(client, failed, client.find_tasks(ids)) if ids else set()
        self._delete_dead_letters(letters)
        stored = stored_states(client, ids)
        ids -= {id for id, state in stored.items() if state == "SUCCESS"}
        ids |= (copied := self._with_copied_results(runs, stored.keys() - ids))
        doubtful = [e for e in failed if e.full_id in copied or stored.get(e.full_id, "") is None]
        # A success is never overwritten, so it counts at any time, and under a replacement's name.
        anywhere = [run._replace(task="", ended_ms=0) for run in doubtful]
        _, succeeded = latest_final_runs(client, anywhere)
        ids -= {run.full_id for run in doubtful if run.task_id in succeeded}
        ids |= {run.task_id for run in runs if run.state not in (*_UNSUCCESSFUL, EndState.RETRY)}
        self._delete_results(ids)
        self.report_running({run.task_id for run in runs if run.state is EndState.RETRY})

    def _with_copied_results(self, runs: Sequence[Erasable], successful: set[str]) -> set[str]:
        """Return the successful IDs whose result may be the copy that a retry has stored."""
        ids = {
            retry_id(run): id for run in runs if (id := run.long_id or run.task_id) in successful
        }
        notes = read_retry_notes(self._client, ids)
        return {id for id, note in zip(ids.values(), notes, strict=True) if note is not None}

    def report_running(self, ids: set[str]) -> set[str]:
        """Report the running tasks that have a checkpoint, and return their IDs."""
        return self._report_in_flight(self._with_checkpoints(ids))

    def _with_checkpoints(self, ids: set[str]) -> list[str]:
        valid = [id for id in ids if len((PROGRESS_KEY + id).encode()) <= KEY_BYTES_MAX]
        values = self._client.results.get_many([PROGRESS_KEY + id for id in valid])
        return [id for id, value in zip(valid, values, strict=True) if value is not None]

    def _report_in_flight(self, ids: list[str]) -> set[str]:
        running = {
            place: id
            for id, places in self._client.find_tasks(ids).items()
            for place in places
            if place.state == "checked_out"
        }
        self.live_messages |= running
        return set(running.values())

    def _delete_results(self, ids: set[str]) -> None:
        for id in ids:
            self.embedded.pop(id, None)
        keys = [prefix + id for id in ids - self._counted_results for prefix in wire.RESULT_KEYS]
        # A running task would store its checkpoint again. Until then, a repeated erasure would
        # find nothing and report success, so the checkpoint is kept.
        resumable = self._with_checkpoints(ids)
        kept = {PROGRESS_KEY + id for id in self._report_in_flight(resumable)}
        self._delete_keys(
            [key for key in keys if key not in kept and len(key.encode()) <= KEY_BYTES_MAX]
        )
        self._report_in_flight(resumable)  # a task may have started just before the deletion

    def _delete_keys(self, keys: list[str]) -> None:
        results = self._client.results
        values = results.get_many(keys)
        keys = [key for key, value in zip(keys, values, strict=True) if value is not None]
        self.erased.results += len(keys)
        if keys and not self._dry_run:
            self._is_unrecorded = True
            for deletion in [results.erase_nowait(key) for key in keys]:
                deletion.wait()

    def flush(self) -> None:
        """Erase the collected runs and last errors, and wait until that is complete."""
        runs, errors = tuple(self._runs), tuple(self._errors)
        self._runs.clear()
        self._errors.clear()
        if self._dry_run or not (runs or errors or self._is_unrecorded):
            return
        self._client.call(lambda seq: wire.EraseRuns(seq, runs, errors, self._filters), None)
        self._is_unrecorded = False
        deadline = time.monotonic() + STALLED_S
        while self._client.tasks.size().erasures_pending:
            if time.monotonic() > deadline:
                raise DeadlineExceeded(
                    "the erasure is incomplete, probably because a disk is nearly full: run "
                    "`raftmq doctor`, and then repeat the erasure"
                )
            time.sleep(0.02)
