"""Finds the applications whose stored entries are not being sent."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Final

from broker.actions.tasks.schedule.stored import scheduler_locks
from broker.actions.tasks.schedule.views import OverdueView
from broker.client import Client
from broker.client.schedule_store import ScheduleStore, applications
from broker.client.schedules import Entry, Record, read_description
from broker.errors import ConfigError, PreconditionFailed
from broker.findings.schedules import ADVICE, OVERDUE_S, overdue_text

RECORDS_PER_READ: Final = 500
REPORTED_MAX: Final = 100
"""Maximum number of applications that are reported."""


def overdue_applications(client: Client) -> list[OverdueView]:
    """Return the applications with a stored entry that is more than `OVERDUE_S` late."""
    names = sorted(applications(client))
    locks = scheduler_locks(client) if names else {}
    before_us = int((time.time() - OVERDUE_S) * 1e6)
    found = []
    for name in names:
        store = ScheduleStore(client, name)
        is_active = name in locks and bool(locks[name].holders)
        # Only an active scheduler keeps its summary current, and a summary of 0 is also what a
        # scheduler leaves behind if it stalls before the next entry is added.
        summary = store.summary() if is_active else None
        if summary is not None and summary.next_us >= before_us:
            continue
        if _has_overdue_entry(client, store, before_us):
            found.append(OverdueView(name, is_active, overdue_text(name, is_active), ADVICE))
        if len(found) == REPORTED_MAX:
            break
    return found


def _has_overdue_entry(client: Client, store: ScheduleStore, before_us: int) -> bool:
    description = read_description(client, store.application)
    in_code = {each.name for each in description.entries} if description else set()

    def candidates() -> Iterator[tuple[str, Entry]]:
        with suppress(PreconditionFailed):  # `schedule list` reports a damaged bucket
            for name, entry in store.entries():
                if isinstance(entry, str) or name in in_code:
                    continue
                if _is_overdue(name, entry, Record(0), before_us):  # a record can only postpone it
                    yield name, entry

    remaining = candidates()
    while batch := dict(islice(remaining, RECORDS_PER_READ)):
        records = store.records(batch)
        for name, entry in batch.items():
            if _is_overdue(name, entry, records.get(name, Record(0)), before_us):
                return True
    return False


def _is_overdue(name: str, entry: Entry, record: Record, before_us: int) -> bool:
    from kombu_transport.beat.timing import next_due_us

    try:
        return 0 < next_due_us(name, entry, record) < before_us
    except (ConfigError, ValueError, OverflowError):
        return False
