"""Reads the periodic tasks that beat schedulers have stored, and the latest run of each."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress
from heapq import merge
from itertools import islice
from typing import Final

from msgspec.structs import replace

from broker.actions.tasks.schedule.views import EntryView, SchedulerView, ScheduleView
from broker.actions.tasks.timeline.history import HistoryReader, SearchBudget
from broker.actions.tasks.timeline.queues import PAGE, QueueReader
from broker.actions.tasks.timeline.traces import current_traces, json_of
from broker.actions.tasks.timeline.views import UNKNOWN, TaskLine
from broker.client import Client
from broker.client.schedules import (
    DATABASE_IGNORED,
    DOMAIN,
    DescribedEntry,
    Description,
    Record,
    described_names,
    description_key,
    record_key,
)
from broker.errors import NotFound
from broker.wire.locks import LOCKS_MAX, LockView
from broker.wire.queues import MessageView
from broker.wire.tasks import TaskFilter

TIME_BUDGET_S: Final = 3.0
"""Time budget for looking up the latest tasks of all entries."""
LATE_MS: Final = 5000
"""Delay after its due time at which a periodic task is overdue, if a scheduler is active."""
CLOCK_SKEW_MS: Final = 300_000
"""How far a scheduler's clock may be ahead of the cluster's."""
APPLICATIONS_MAX: Final = 100
QUEUES_MAX: Final = 200


class ScheduleReader:
    """Builds the `ScheduleView` for a single request."""

    def __init__(self, client: Client) -> None:
        self._client, self._limits = client, SearchBudget(TIME_BUDGET_S)
        self._now = QueueReader(client, self._limits)
        self._now_ms = int(time.time() * 1000)

    def view(self, limit: int) -> ScheduleView:
        """Return the schedule, with at most `limit` tasks that have an ETA."""
        locks = {each.name: each for each in self._client.locks.list(DOMAIN, limit=LOCKS_MAX).locks}
        names = sorted({*locks, *described_names(self._client.results)})
        if len(names) > APPLICATIONS_MAX:
            self._limits.note_gap(
                f"Only {APPLICATIONS_MAX} of {len(names):,} applications are shown."
            )
        schedulers: list[SchedulerView] = []
        read: list[tuple[EntryView, Record]] = []
        for name in names[:APPLICATIONS_MAX]:
            own = self._entries(name, locks.get(name))
            schedulers.append(_scheduler(name, locks.get(name), [entry for entry, _ in own]))
            read += own
        read.sort(key=lambda each: (each[0].next_ms is None, each[0].next_ms or 0))
        entries = self._with_last_tasks(read)
        return ScheduleView(
            now_ms=self._now_ms,
            schedulers=schedulers,
            entries=entries,
            scheduled=self._scheduled(limit),
            scheduled_count=sum(queue.scheduled for queue in self._now.queues.values()),
            gaps=self._limits.gaps,
        )

    def _entries(self, name: str, lock: LockView | None) -> list[tuple[EntryView, Record]]:
        results = self._client.results
        description = json_of(results.get(description_key(name)), Description)
        holder = lock.holders[0] if lock is not None and lock.holders else None
        is_current = holder is None or (description and description.token >= holder.token)
        if holder is not None and not is_current and holder.held_ms > LATE_MS:
            shown = "the previous scheduler's entries are" if description else "none are"
            self._limits.note_gap(
                f"The active scheduler for {name} has not published its entries, so "
                f"{shown} shown. The active scheduler may be running an earlier version."
            )
        if description is None:
            return []
        if description.ignores_database:
            self._limits.note_gap(f"The RaftMQ scheduler for {name} {DATABASE_IGNORED}")
        if description.left_out:
            self._limits.note_gap(f"{description.left_out:,} entries of {name} are omitted.")
        values = results.get_many(record_key(name, each.name) for each in description.entries)
        records = [json_of(value, Record) or Record(0) for value in values]
        late_ms = 0 if holder is None else LATE_MS
        return [
            (_entry(name, entry, record, self._now_ms - late_ms), record)
            for entry, record in zip(description.entries, records, strict=True)
        ]

    def _with_last_tasks(self, read: list[tuple[EntryView, Record]]) -> list[EntryView]:
        sent = {record.task_id: record.sent_us // 1000 for _, record in read if record.task_id}
        if not sent:
            return [entry for entry, _ in read]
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
        lines = {id: TaskLine(task_id=id, state=UNKNOWN) for id in sent}
        lines |= {id: self._with_queue_note(trace.line) for id, trace in traces.items()}
        return [replace(entry, last=lines.get(record.task_id)) for entry, record in read]

    def _with_queue_note(self, line: TaskLine) -> TaskLine:
        """Strip a task's traceback, and add a note if its queue is not delivering."""
        why = self._now.stall_reason(line.queue) if line.message_id is not None else ""
        note = line.note or (f"queue {line.queue} {why}" if why and not line.worker else "")
        return replace(line, traceback="", note=note)

    def _scheduled(self, limit: int) -> list[TaskLine]:
        queues = sorted(self._now.queues.values(), key=lambda queue: -queue.scheduled)
        names = [queue.name for queue in queues if queue.scheduled]
        if len(names) > QUEUES_MAX:
            self._limits.note_gap(
                f"Scheduled tasks of {len(names) - QUEUES_MAX:,} queues are omitted."
            )
        size = min(PAGE, max(1, 2 * limit // max(1, len(names))))
        queued = [self._messages(name, size) for name in names[:QUEUES_MAX]]
        first = islice(merge(*queued, key=lambda message: message.due_ms or 0), limit)
        return [self._with_queue_note(self._now.trace(message).line) for message in first]

    def _messages(self, queue: str, size: int) -> Iterator[MessageView]:
        """Yield a queue's scheduled messages in order of their due time."""
        after: tuple[int, ...] | None = None
        with suppress(NotFound):  # the queue was deleted concurrently
            while True:
                page = self._client.browse(queue, "scheduled", after, size, preview=0)
                yield from page.messages
                if (after := page.next) is None:
                    return


def _entry(name: str, entry: DescribedEntry, record: Record, overdue_ms: int) -> EntryView:
    """Build the view of a periodic task. It is overdue if it was due before `overdue_ms`."""
    next_us = record.next_us
    if not next_us and record.due_us and entry.every_us:
        next_us = record.due_us + entry.every_us
    return EntryView(
        scheduler=name,
        name=entry.name,
        task=entry.task,
        schedule=entry.schedule,
        next_ms=next_us // 1000 or None,
        is_overdue=0 < next_us // 1000 < overdue_ms,
        count=record.count,
        last_ms=record.due_us // 1000 if record.count else None,
        last=None,
        fault=record.fault,
    )


def _scheduler(name: str, lock: LockView | None, entries: list[EntryView]) -> SchedulerView:
    holder = lock.holders[0] if lock is not None and lock.holders else None
    standby = 0 if lock is None else lock.waiting
    overdue = sum(entry.is_overdue for entry in entries)
    late = "1 entry is overdue." if overdue == 1 else f"{overdue:,} entries are overdue."
    if holder is None:
        text = (
            f"No RaftMQ scheduler is active for {name}. Runs sent by other schedulers, such as "
            "django-celery-beat, are not shown here."
        )
        late = f"Unless another scheduler has taken over, {late}"
    else:
        others = f"{standby:,} more {'is' if standby == 1 else 'are'}" if standby else "none is"
        text = f"The scheduler for {name} on {holder.note} is active, and {others} on standby."
    if overdue:
        text += f" {late}"
    return SchedulerView(
        name=name,
        sentence=text,
        active="" if holder is None else holder.note or "?",
        since_ms=None if holder is None else holder.since_ms,
        standby=standby,
        overdue=overdue,
    )
