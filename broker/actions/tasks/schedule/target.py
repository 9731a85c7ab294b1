"""Resolves the application and the entry that a schedule action refers to."""

import json
import time
from datetime import UTC, datetime, timedelta
from typing import Final

from broker.actions.tasks.schedule.reader import ScheduleReader
from broker.actions.tasks.schedule.stored import scheduler_locks, select_entries
from broker.actions.tasks.schedule.views import ChangeView, Definition, EntryDetails
from broker.client import Client
from broker.client.schedule_store import ScheduleStore, applications
from broker.client.scheduler_presence import forget_presence, read_presences
from broker.client.schedules import (
    Entry,
    EntryRecord,
    described_names,
    forget_description,
    read_description,
)
from broker.errors import Code, ConfigError, refusal
from broker.health.text import list_text
from broker.text.formatting import excerpt
lazy from kombu_transport.beat.timing import upcoming_us
lazy from kombu_transport.beat.validation import check_entry_name

NEXT_RUNS: Final = 3
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


class Target:
    """One entry of one application. The entry need not exist.

    Raises:
        ConfigError: The name is invalid, or `application` is empty and there is not exactly one.
    """

    def __init__(self, client: Client, application: str, name: str) -> None:
        self._client, self.name = client, check_entry_name(name)
        self.application = application or _only_application(client)
        self.store = ScheduleStore(client, self.application)
        description = read_description(client, self.application)
        self.is_in_code = any(e.name == name for e in (description.entries if description else ()))
        self.timezone = description.timezone if description else ""  #: Celery's; "" if unknown

    def check_not_in_code(self, verb: str) -> None:
        """Raise `PreconditionFailed` if the entry comes from `beat_schedule`."""
        if self.is_in_code:
            text = f"entry {self.name!r} is defined in beat_schedule and cannot be {verb}"
            raise refusal(Code.PRECONDITION_FAILED, f"{text}; pause it, or change the code")

    def check_stored(self) -> None:
        """Raise `NotFound` unless the entry is stored. It may be unreadable."""
        stored = self.store.get(self.name)
        if stored is None or (isinstance(stored, Entry) and not stored.task):
            text = f"application {self.application!r} has no schedule entry {self.name!r}"
            raise refusal(Code.NOT_FOUND, text)

    def outcome(self, is_changed: bool, *, task_id: str = "", note: str = "") -> ChangeView:
        """Return the response to a change, with a warning if no scheduler is active."""
        lock = scheduler_locks(self._client).get(self.application)
        warnings = [note] if note else []
        if lock is None or not lock.holders:
            warnings.append(
                f"No RaftMQ scheduler is active for {excerpt(self.application)}, so its tasks are "
                "not sent. Start one with `celery -A app beat -S raftmq`."
            )
        return ChangeView(self.application, self.name, int(is_changed), task_id, warnings)

    def next_runs_ms(self) -> list[int]:
        """Return the next `NEXT_RUNS` times at which the stored entry is sent."""
        entry = self.store.get(self.name)
        if not isinstance(entry, Entry):
            return []
        record = self.store.records([self.name]).get(self.name, EntryRecord(0))
        times = upcoming_us(self.name, entry, record, time.time_ns() // 1000, NEXT_RUNS)
        return [each // 1000 for each in times]

    def details(self) -> EntryDetails | None:
        """Return the entry with its definition and last run, or None if it does not exist."""
        stored = self.store.get(self.name)
        entry = ScheduleReader(self._client).entry(self.store, self.name, stored)
        if entry is None:
            return None
        definition = None
        if isinstance(stored, Entry) and not entry.is_in_code:
            definition = _definition(stored)
        return EntryDetails(entry, definition, self.outcome(False).warnings)


def forget_application(client: Client, name: str) -> ChangeView:
    """Delete an application's published `beat_schedule` and its schedulers' presence record."""
    if name not in {*described_names(client.results), *read_presences(client.results)}:
        text = f"no scheduler is known for {excerpt(name)!r}; see `raftmq schedule list`"
        raise refusal(Code.NOT_FOUND, text)
    if (lock := scheduler_locks(client).get(name)) and lock.holders:
        text = f"the scheduler for {excerpt(name)!r} is active; stop it first"
        raise refusal(Code.PRECONDITION_FAILED, text)
    stored = select_entries(ScheduleStore(client, name), "", 1, set()).total
    forget_description(client.results, name)
    forget_presence(client.results, name)
    note = f"Its stored entries ({stored:,}) are still checked; pause or delete them."
    return ChangeView(name, "", 1, warnings=[note] if stored else [])


def _only_application(client: Client) -> str:
    names = sorted({*applications(client), *described_names(client.results)})
    if len(names) == 1:
        return names[0]
    known = "no application is known yet"
    if names:
        known = f"there are {list_text('application', [repr(excerpt(each)) for each in names])}"
    raise ConfigError(
        f"{known}; pass --app (`app` over HTTP) with the name of the Celery application"
    )


def _definition(entry: Entry) -> Definition:
    try:
        at = (_EPOCH + timedelta(microseconds=entry.at_us)).isoformat() if entry.at_us else ""
    except OverflowError:
        at = ""  # `EntryView.error` reports it
    return Definition(
        task=entry.task,
        cron=entry.cron,
        every=entry.every or "",
        at=at,
        args=json.dumps(entry.args, ensure_ascii=False),
        kwargs=json.dumps(entry.kwargs, ensure_ascii=False),
        options=json.dumps(entry.options, ensure_ascii=False),
        timezone=entry.timezone,
        spread=entry.spread,
        overlap=entry.overlap,
    )
