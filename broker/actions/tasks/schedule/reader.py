"""Reads the periodic tasks that beat schedulers have stored, and the latest run of each."""

import time
from collections.abc import Iterator
from functools import cached_property
from itertools import islice, takewhile
from typing import Final, NamedTuple

from msgspec.structs import replace

from broker.actions.tasks.schedule.outcomes import CLOCK_SKEW_MS, OutcomeReader, unchecked_runs
from broker.actions.tasks.schedule.stored import (
    Selection,
    scheduler_locks,
    select_entries,
    stored_entry_view,
)
from broker.actions.tasks.schedule.views import EntryView, SchedulerView, ScheduleView
from broker.client import Client
from broker.client.schedule_store import ScheduleStore, Stored, applications
from broker.client.scheduler_presence import Presence, read_presences
from broker.client.schedules import (
    DATABASE_IGNORED,
    DOMAIN,
    ENTRIES_MAX,
    DescribedEntry,
    Description,
    Entry,
    EntryRecord,
    described_names,
    read_description,
    record_key,
    sent_runs,
)
from broker.client.session.checks import chunked
from broker.errors import PreconditionFailed
from broker.health.schedules import absent_text
from broker.tasks import selection
from broker.tasks.lookup.scheduled import by_due_time, newest_calls
from broker.tasks.model.status import Status
from broker.tasks.workflow.history import HistoryReader, SearchBudget
from broker.tasks.workflow.queues import PAGE, QueueReader
from broker.tasks.workflow.traces import current_traces, json_of
from broker.tasks.workflow.views import TaskLine
from broker.text.formatting import age_text, excerpt
from broker.wire.locks import LockView
from broker.wire.tasks import ROOTS_MAX, TaskFilter
from broker.wire.unique import HELD_MS

TIME_BUDGET_S: Final = 3.0
"""Time budget for looking up the latest tasks of all entries."""
LATE_MS: Final = 5000
"""Delay after its due time at which a periodic task is overdue, if a scheduler is active."""
APPLICATIONS_MAX: Final = 100
QUEUES_MAX: Final = 200


class _Listed(NamedTuple):
    """An entry whose record has not been read yet."""

    name: str
    application: str
    described: DescribedEntry | None  #: None unless the entry is in `beat_schedule`
    stored: Stored | None


class ScheduleReader:
    """Builds the `ScheduleView` for a single request."""

    def __init__(self, client: Client) -> None:
        self._client, self._limits = client, SearchBudget(TIME_BUDGET_S)
        self._now = QueueReader(client, self._limits)
        self._now_ms = int(time.time() * 1000)

    def view(self, limit: int, prefix: str, entries_max: int) -> ScheduleView:
        """Return the schedule, with at most `limit` tasks that have an ETA.

        Of the entries that start with `prefix`, the first `entries_max` by name are included.
        """
        client, locks = self._client, scheduler_locks(self._client)
        with_stored = set(applications(client))
        names = sorted({*locks, *with_stored, *described_names(client.results), *self._presences})
        if len(names) > APPLICATIONS_MAX:
            self._limits.note_gap(
                f"Only {APPLICATIONS_MAX} of {len(names):,} applications are shown."
            )
        totals: dict[str, int] = {}
        listed: list[_Listed] = []
        for name in names[:APPLICATIONS_MAX]:
            described = self._described(name, locks.get(name))
            in_code = [each for each in described if each.name.startswith(prefix)]
            found = Selection([], 0, {})
            if name in with_stored:
                found = self._select(name, prefix, entries_max, {each.name for each in in_code})
            # Otherwise, it has been retired.
            if described or found.total or name in locks or name in self._presences:
                totals[name] = len(in_code) + found.total
            listed += [_Listed(e.name, name, e, found.overrides.get(e.name)) for e in in_code]
            listed += [_Listed(entry, name, None, stored) for entry, stored in found.first]
            listed = sorted(listed, key=lambda each: (each.name, each.application))[:entries_max]
        schedulers: list[SchedulerView] = []
        read: list[EntryView] = []
        for name, total in totals.items():
            lock = locks.get(name)
            own = self._read(name, lock, [each for each in listed if each.application == name])
            is_partial = bool(prefix) or len(own) < total
            last = self._presences.get(name)
            schedulers.append(_scheduler(name, lock, last, own, is_partial, self._now_ms))
            read += own
        read.sort(key=lambda each: (each.next_ms is None, each.next_ms or 0))
        entries = self._with_outcomes(self._with_last_tasks(read))
        return ScheduleView(
            now_ms=self._now_ms,
            schedulers=schedulers,
            entries=entries,
            scheduled=self._scheduled(limit),
            scheduled_count=self._scheduled_count(),
            gaps=self._limits.gaps,
            entries_count=sum(totals.values()),
        )

    def entry(self, store: ScheduleStore, name: str, stored: Stored | None) -> EntryView | None:
        """Return one entry with its last task, or None if it is neither stored nor in code."""
        application = store.application
        lock = scheduler_locks(self._client).get(application)
        described = next((e for e in self._described(application, lock) if e.name == name), None)
        if described is None and not (isinstance(stored, str) or (stored and stored.task)):
            return None
        read = self._read(application, lock, [_Listed(name, application, described, stored)])
        return self._with_outcomes(self._with_last_tasks(read))[0]

    def all_entries(self, gaps: list[str]) -> Iterator[EntryView]:
        """Yield every entry without its outcomes, and append to `gaps` why some are missing."""
        with_stored = set(applications(self._client))
        for name in sorted({*with_stored, *described_names(self._client.results)}):
            for batch in chunked(self._list_all(name, name in with_stored, gaps), ROOTS_MAX):
                yield from self._read(name, None, list(batch))

    def _list_all(self, name: str, has_stored: bool, gaps: list[str]) -> Iterator[_Listed]:
        description = self._description(name) or Description(0, [])
        if description.left_out:
            gaps.append(f"beat_schedule of {excerpt(name)} has more than {ENTRIES_MAX:,} entries")
        in_code = {each.name: each for each in description.entries}
        try:
            for entry, stored in ScheduleStore(self._client, name).entries() if has_stored else ():
                if entry in in_code or isinstance(stored, str) or stored.task:
                    yield _Listed(entry, name, in_code.pop(entry, None), stored)
        except PreconditionFailed:
            gaps.append(f"the stored entries of {excerpt(name)} are damaged")
        yield from (_Listed(entry, name, each, None) for entry, each in in_code.items())

    def _select(self, name: str, prefix: str, limit: int, in_code: set[str]) -> Selection:
        try:
            return select_entries(ScheduleStore(self._client, name), prefix, limit, in_code)
        except PreconditionFailed as error:
            self._limits.note_gap(f"The stored entries of {name} are omitted: {error}.")
            return Selection([], 0, {})

    @cached_property
    def _presences(self) -> dict[str, Presence]:
        return read_presences(self._client.results)

    def _description(self, name: str) -> Description | None:
        """Return the published entries, unless another kind of scheduler has taken them over."""
        if (last := self._presences.get(name)) and last.other:
            lock = self._client.locks.show(name, DOMAIN)
            if lock is None or not lock.holders:
                return None
        return read_description(self._client, name)

    def _described(self, name: str, lock: LockView | None) -> list[DescribedEntry]:
        description = self._description(name)
        holder = lock.holders[0] if lock is not None and lock.holders else None
        is_current = holder is None or (description and description.token >= holder.token)
        if holder is not None and not is_current and holder.held_ms > LATE_MS:
            shown = "the previous scheduler's entries are" if description else "none are"
            self._limits.note_gap(
                f"The active scheduler for {name} has not published its entries, so {shown} shown."
            )
        if description is None:
            return []
        if description.ignores_database:
            self._limits.note_gap(f"The RaftMQ scheduler for {name} {DATABASE_IGNORED}")
        if description.left_out:
            self._limits.note_gap(f"{description.left_out:,} entries of {name} are omitted.")
        return description.entries

    def _read(self, name: str, lock: LockView | None, listed: list[_Listed]) -> list[EntryView]:
        """Read the records of one application's entries, and build their views."""
        overdue_ms = self._now_ms - (LATE_MS if lock is not None and lock.holders else 0)
        in_code = [(each.described, each.stored) for each in listed if each.described]
        values = self._client.results.get_many(record_key(name, each.name) for each, _ in in_code)
        stored = [each.name for each in listed if each.stored is not None]
        records = ScheduleStore(self._client, name).records(stored) if stored else {}
        read = []
        for (described, override), value in zip(in_code, values, strict=True):
            record = json_of(value, EntryRecord) or EntryRecord(0)
            pause = override if isinstance(override, Entry) else Entry()
            view = described_entry_view(name, described, pause, record, overdue_ms)
            if manual := records.get(described.name):
                runs = [*sent_runs(record), *(run for run in sent_runs(manual) if run.task_id)]
                view = replace(view, runs=unchecked_runs(runs))
            read.append(view)
        for each in listed:
            if each.described is None and each.stored is not None:
                record = records.get(each.name, EntryRecord(0))
                read.append(stored_entry_view(name, each.name, each.stored, record, overdue_ms))
        return read

    def _with_last_tasks(self, read: list[EntryView]) -> list[EntryView]:
        sent = {run.task_id: run.sent_ms for each in read for run in each.runs[:1] if run.task_id}
        if not sent:
            return read
        past = HistoryReader(self._client, self._limits)
        traces = current_traces(self._now.find(list(sent)))
        # Start with the most recently sent tasks, because they need the shortest history searches.
        for id in sorted(sent.keys() - traces.keys(), key=sent.__getitem__, reverse=True):
            if self._limits.is_exhausted():
                self._limits.note_gap("The search for each entry's latest task timed out.")
                break
            wanted = TaskFilter(task_id=id, since_ms=max(0, sent[id] - CLOCK_SKEW_MS))
            traces |= current_traces(past.runs(wanted, 1).traces)
        traces |= current_traces(past.results([id for id in sent if id not in traces]))
        lines = {id: TaskLine(task_id=id, state=Status.UNKNOWN) for id in sent}
        lines |= {id: self._with_queue_note(trace.line) for id, trace in traces.items()}
        return [replace(e, last=lines.get(e.runs[0].task_id)) if e.runs else e for e in read]

    def _with_outcomes(self, entries: list[EntryView]) -> list[EntryView]:
        outcomes = OutcomeReader(self._client, time.monotonic() + TIME_BUDGET_S)
        entries = outcomes.with_outcomes(entries, every_run=True)
        if outcomes.has_timed_out:
            self._limits.note_gap("The search for the failed steps of each run timed out.")
        if not outcomes.has_read_queues:
            self._limits.note_gap("Not all queued tasks were read, so more runs may be unfinished.")
        return entries

    def _with_queue_note(self, line: TaskLine) -> TaskLine:
        """Strip a task's traceback, and add a note if its queue is not delivering."""
        why = self._now.stall_reason(line.queue) if line.message_id is not None else ""
        note = line.note or (f"queue {line.queue} {why}" if why and not line.worker else "")
        return replace(line, traceback="", note=note)

    def _scheduled(self, limit: int) -> list[TaskLine]:
        queues = sorted(
            self._now.queues("scheduled").values(), key=lambda queue: -queue.scheduled_for_later
        )
        names = [queue.name for queue in queues if queue.scheduled_for_later]
        if len(names) > QUEUES_MAX:
            self._limits.note_gap(
                f"Scheduled tasks of {len(names) - QUEUES_MAX:,} queues are omitted. To see all, "
                "run `raftmq task list --state scheduled`."
            )
        timed = by_due_time(self._client, names[:QUEUES_MAX], limit)
        first = newest_calls(self._client, list(islice(timed, limit)))
        return [self._with_queue_note(self._now.trace(message).line) for message in first]

    def _scheduled_count(self) -> int:
        """Count the scheduled messages, except those that are held and so have no due time."""
        queues = self._now.queues("scheduled").values()
        busy = [queue.name for queue in queues if queue.scheduled_for_later and queue.checked_out]
        total = sum(queue.scheduled_for_later for queue in queues)
        for name in busy[:QUEUES_MAX]:
            chosen = selection.Selection(name, "scheduled")
            last = selection.messages_in(self._client, chosen, after=(HELD_MS, 0), size=PAGE)
            # Messages that are set aside follow the unique tasks, and there can be millions.
            total -= sum(each.held for each in takewhile(lambda each: not each.set_aside, last))
        return max(0, total)


def described_next_us(entry: DescribedEntry, record: EntryRecord) -> int:
    """Return when a `beat_schedule` entry is next due unless it is paused, or 0 if unknown."""
    if not record.next_us and record.due_us and entry.every_us:
        return record.due_us + entry.every_us
    return record.next_us


def described_entry_view(
    name: str, entry: DescribedEntry, pause: Entry, record: EntryRecord, overdue_ms: int
) -> EntryView:
    """Build the view of a periodic task. It is overdue if it was due before `overdue_ms`."""
    next_us = described_next_us(entry, record)
    if pause.paused or next_us < pause.since_us:  # runs that were due during a pause are not sent
        next_us = 0
    last_us = min(record.due_us, record.sent_us or record.due_us)  # `due_us` advances in a pause
    return EntryView(
        scheduler=name,
        name=entry.name,
        task=entry.task,
        schedule=entry.schedule,
        next_ms=next_us // 1000 or None,
        is_overdue=0 < next_us // 1000 < overdue_ms,
        count=record.count,
        last_ms=last_us // 1000 if record.count else None,
        last=None,
        fault=record.fault,
        paused=pause.paused,
        runs=unchecked_runs(sent_runs(record)),
    )


def _scheduler(
    name: str,
    lock: LockView | None,
    last: Presence | None,
    entries: list[EntryView],
    is_partial: bool,
    now_ms: int,
) -> SchedulerView:
    holder = lock.holders[0] if lock is not None and lock.holders else None
    standby = 0 if lock is None else lock.waiting
    overdue = sum(entry.is_overdue for entry in entries)
    count = f"{overdue:,} listed" if is_partial else f"{overdue:,}"
    late = f"{count} {'entry is' if overdue == 1 else 'entries are'} overdue."
    last = last if holder is None else None
    if last and not last.is_recent:
        text = absent_text(name, last.label, last.process)
        text += " Start it again, or forget it if it was retired."
    elif last and last.other:
        age = age_text(max(0, now_ms - last.at_ms) / 1000)
        text = f"{last.label} for {name} was last seen on {last.process}, {age} ago."
    elif holder is None:
        text = (
            f"No RaftMQ scheduler is active for {name}. Runs sent by other schedulers, such as "
            "django-celery-beat, are not shown here."
        )
        late = f"Unless another scheduler has taken over, {late}"
    else:
        others = f"{standby:,} more {'is' if standby == 1 else 'are'}" if standby else "none is"
        text = f"The scheduler for {name} on {holder.note} is active, and {others} on standby."
    if last and last.other:
        text += " Its jobs are not listed or monitored, because that needs -S raftmq."
    if overdue:
        text += f" {late}"
    return SchedulerView(
        name=name,
        sentence=text,
        active="" if holder is None else holder.note or "?",
        since_ms=None if holder is None else holder.since_ms,
        standby=standby,
        overdue=overdue,
        can_be_forgotten=holder is None and (bool(last) or any(e.is_in_code for e in entries)),
        other=last.other if last else "",
        is_absent=bool(last and not last.is_recent),
    )
