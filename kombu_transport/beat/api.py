"""The Python API for schedule entries that are changed at run time."""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any

from celery import signature

import kombu_transport.require_broker  # noqa: F401
from broker.client.schedule_store import ScheduleStore, Stored
from broker.client.schedules import Entry, EntryRecord
from broker.errors import ConfigError
from broker.wire.tenants import SCOPE
from kombu_transport.beat.descriptions import zone_name
from kombu_transport.beat.due import from_us, to_us, to_utc
from kombu_transport.beat.options import beat_options
from kombu_transport.beat.timing import entry_text, next_due_us
from kombu_transport.beat.validation import build_entry, check_entry_name, from_json
from kombu_transport.runtime.locks import get_app_link
from kombu_transport.runtime.tenants import schema_headers, scope_function, scope_of_call

Arguments = list[Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduledTask:
    """A stored schedule entry with its last and next run. Times are in UTC."""

    name: str
    task: str
    args: Arguments
    kwargs: dict[str, Any]
    options: dict[str, Any]
    schedule: str | timedelta | datetime  #: as accepted by `Schedules.set`
    timezone: str
    spread: float
    overlap: str
    description: str  #: such as "at 07:00 every day (Europe/Berlin)"
    paused: bool
    next_run: datetime | None  #: None if the entry is paused or will not run again
    last_run: datetime | None  #: the due time of the last scheduled run
    last_task_id: str
    run_count: int
    error: str  #: why the entry cannot be read, or why its last run was not sent


type ScheduledTasks = list[ScheduledTask]


def schedules(app: Any) -> Schedules:
    """Return the interface to an application's schedule. It connects on first use."""
    return Schedules(app)


class Schedules:
    """Creates and controls periodic tasks at run time. Safe to use from any thread or process.

    A method returns once its change is on disk. It raises `ConfigError` for an invalid argument,
    and `Unavailable` if the cluster cannot be reached.
    """

    def __init__(self, app: Any) -> None:
        self._app = app

    def set(
        self,
        name: str,
        schedule: Any,
        task: Any,
        *,
        timezone: str | tzinfo | None = None,
        spread: float | timedelta = 0,
        overlap: str = "merge",
    ) -> bool:
        """Create or replace an entry, and return whether anything changed.

        Setting equal content changes nothing, and a paused entry stays paused. The task runs for
        the current tenant, and the entry cannot replace another tenant's.

        Args:
            name: Identifies the entry within the application.
            schedule: A `crontab`, a cron expression, an interval in seconds or as a `timedelta`,
                or a `datetime` for a single run, which is sent immediately if the time has passed.
            task: A signature such as `report.s(17)`, a task, or a task name.
            timezone: The IANA time zone of the schedule. Defaults to Celery's `timezone`.
            spread: Delays every run by a fixed time below this many seconds, derived from `name`.
            overlap: With "merge", runs that are due while an earlier one is waiting are merged
                into it, and runs do not overlap. With "allow", each run is independent.
        """
        self._check_not_in_code(check_entry_name(name), "changed")
        task_name, args, kwargs, options = self._call_of(task)
        entry = build_entry(
            schedule,
            task_name,
            args,
            kwargs,
            self._with_tenant(name, options),
            timezone=self._zone_name(timezone),
            spread=spread,
            overlap=overlap,
        )
        return bool(self._store().set({name: entry}))

    def pause(self, name: str) -> bool:
        """Stop sending an entry's task, and return whether it was active.

        Raises `NotFound` if the entry is neither stored nor in `beat_schedule`.
        """
        return self._store().set_paused(name, True, is_in_code=self._is_in_code(name))

    def resume(self, name: str) -> bool:
        """Resume an entry without catching up, and return whether it was paused. See `pause`."""
        return self._store().set_paused(name, False, is_in_code=self._is_in_code(name))

    def run(self, name: str) -> Any:
        """Have the scheduler send an entry's task now, even if the entry is paused.

        Returns the task's `AsyncResult`. Raises `NotFound` like `pause`.
        """
        task_id = self._store().request_run(name, is_in_code=self._is_in_code(name))
        return self._app.AsyncResult(task_id)

    def delete(self, name: str) -> bool:
        """Delete a stored entry, and return whether it existed. Tasks already sent still run."""
        if self._is_in_code(name) and self.get(name) is None:  # a stored namesake can be deleted
            self._check_not_in_code(name, "deleted")
        return self._store().delete(name)

    def get(self, name: str) -> ScheduledTask | None:
        """Return a stored entry, or None if there is none with this name."""
        store = self._store()
        stored = store.get(check_entry_name(name))
        return next(iter(_describe(store, {} if stored is None else {name: stored})), None)

    def list(self, prefix: str = "") -> ScheduledTasks:
        """Return the stored entries whose names start with `prefix`, sorted by name."""
        if type(prefix) is not str:
            raise ConfigError(f"prefix is {prefix!r}; it must be a string")
        store = self._store()
        return _describe(store, dict(store.entries(prefix)))

    def _store(self) -> ScheduleStore:
        app = self._app
        client = get_app_link(app, "schedules").client()
        return ScheduleStore(
            client, beat_options(app).name, now_us=lambda: to_us(to_utc(app.now()))
        )

    def _with_tenant(self, name: str, options: Any) -> Any:
        """Add the headers that `delay()` would add now, because the scheduler has no tenant."""
        headers = (options or {}).get("headers") or {}
        if scope_function(self._app) is None or not isinstance(headers, Mapping):
            return options
        if (scope := scope_of_call(self._app, headers)) is None:
            return options
        stored = self.get(name)
        owner = stored and (stored.options.get("headers") or {}).get(SCOPE)
        if owner not in (None, scope):
            raise ConfigError(
                f"entry {name!r} belongs to another tenant; put the tenant in the name"
            )
        return {**(options or {}), "headers": {**schema_headers(), **headers, SCOPE: scope}}

    def _is_in_code(self, name: str) -> bool:
        return check_entry_name(name) in (self._app.conf.beat_schedule or ())

    def _check_not_in_code(self, name: str, verb: str) -> None:
        if self._is_in_code(name):
            raise ConfigError(f"entry {name!r} is defined in beat_schedule and cannot be {verb}")

    def _zone_name(self, zone: object) -> str:
        if zone is None:
            zone = self._app.conf.timezone or self._app.timezone
        if (name := zone_name(zone)) is None:
            raise ConfigError(f"timezone: {zone!r} has no IANA name; pass one, such as 'UTC'")
        return name

    def _call_of(self, task: Any) -> tuple[Any, Any, Any, Any]:
        """Return the name, arguments, keyword arguments and options of a task or signature."""
        if isinstance(task, str):
            task = signature(task)
        elif not isinstance(task, Mapping) and hasattr(task, "delay"):
            task = task.s()
        if not isinstance(task, Mapping) or "task" not in task:
            raise ConfigError(f"task is {task!r}; it must be a signature, a task or a task name")
        if task.get("subtask_type"):
            raise ConfigError(
                f"a {task['subtask_type']} cannot be scheduled; schedule a task that starts it"
            )
        args, kwargs = task.get("args") or (), task.get("kwargs") or {}
        known = getattr(task, "_type", None)
        if known is not None and known.typing and hasattr(known, "__header__"):
            try:
                known.__header__(*args, **kwargs)
            except TypeError as error:
                raise ConfigError(f"the arguments do not match the task: {error}") from None
        return task["task"], args, kwargs, task.get("options")


def _describe(store: ScheduleStore, entries: Mapping[str, Stored]) -> ScheduledTasks:
    names = sorted(name for name, each in entries.items() if isinstance(each, str) or each.task)
    records = store.records(names)
    return [
        scheduled_task(name, entries[name], records.get(name, EntryRecord(0))) for name in names
    ]


def scheduled_task(name: str, stored: Stored, record: EntryRecord) -> ScheduledTask:
    """Combine a stored entry with the record of its last run."""
    entry, error = (Entry(), stored) if isinstance(stored, str) else (stored, record.fault)
    try:
        description = entry_text(entry) if entry.task else ""
        next_us = next_due_us(name, entry, record)
        schedule = entry.cron or timedelta(seconds=entry.every) or _time(entry.at_us) or ""
        args, kwargs, options = map(from_json, (entry.args, entry.kwargs, entry.options))
    except (ConfigError, ValueError, OverflowError) as invalid:
        description, schedule, next_us, error = "", "", 0, str(invalid)
        args, kwargs, options = entry.args, entry.kwargs, entry.options
    return ScheduledTask(
        name=name,
        task=entry.task,
        args=args,
        kwargs=kwargs,
        options=options,
        schedule=schedule,
        timezone=entry.timezone,
        spread=entry.spread,
        overlap=entry.overlap,
        description=description,
        paused=entry.paused,
        next_run=_time(next_us),
        last_run=_time(record.due_us),
        last_task_id=record.task_id,
        run_count=record.count,
        error=error,
    )


def _time(us: int) -> datetime | None:
    return from_us(us, UTC) if us else None
