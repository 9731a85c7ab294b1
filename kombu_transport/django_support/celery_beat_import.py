"""Copies the periodic tasks in django-celery-beat's tables to the cluster's schedule."""

from collections.abc import Iterator
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Any, Final, NamedTuple

from celery.utils.time import maybe_make_aware
from kombu.utils.json import loads
from msgspec.structs import replace
lazy from django.conf import settings
lazy from django.db import Error, connection
lazy from django.db.models import CharField
lazy from django.db.models.functions import Cast

from broker.client.schedule_store import ScheduleStore, Stored
from broker.client.schedules import Entry, EntryRecord, encode_entry
from broker.errors import ConfigError
from kombu_transport.beat.due import to_us
from kombu_transport.beat.extensions import has_django_celery_beat
from kombu_transport.beat.options import beat_options
from kombu_transport.beat.records import Records
from kombu_transport.beat.spellings import join_cron
from kombu_transport.beat.timing import CRON_FIELDS
from kombu_transport.beat.validation import build_entry, check_entry_name
from kombu_transport.runtime.tenants import in_schema, other_schemas
lazy from broker.client import Client

_CLEANUP: Final = "celery.backend_cleanup"
_NAME_HEADER: Final = "periodic_task_name"
"""The header from which django-celery-results records the entry that sent a task."""


class Action(StrEnum):
    """The effect of an import on one row."""

    CREATED = "created"
    UPDATED = "updated"
    UNCHANGED = "unchanged"
    SKIPPED = "skipped"  #: the row needs no entry
    REJECTED = "rejected"  #: no entry can represent the row


class RowOutcome(NamedTuple):
    """The result of importing one row."""

    name: str
    action: Action
    reason: str = ""  #: why the row has no entry of its own


def import_periodic_tasks(app: Any, client: Client, *, dry_run: bool = False) -> list[RowOutcome]:
    """Store an entry for each `PeriodicTask` row, and return the outcomes sorted by name.

    The import is idempotent, does not write to the database, and never resumes a paused entry.

    Raises:
        ConfigError: django-celery-beat is not installed, or its tables cannot be read.
    """
    app.loader.import_default_modules()  # sets up Django
    app.finalize()  # runs the handlers that call `add_periodic_task`
    store = ScheduleStore(client, beat_options(app).name)
    rows, stored = _read_rows(), dict(store.entries())
    sent = store.records(stored)
    outcomes: list[RowOutcome] = []
    changed: dict[str, Entry] = {}
    outdated: list[str] = []
    for row in rows:
        name, old = row.name, stored.get(row.name)
        unsent = old if _is_imported(old) and name not in sent else None
        if name == _CLEANUP or name in (app.conf.beat_schedule or ()):
            outcomes.append(_import_state(client, store, row, old, dry_run))
            continue
        if _is_finished(row, app.now()):
            outcomes.append(RowOutcome(name, Action.SKIPPED, "its only run is in the past"))
            outdated += [name] if unsent else []
            continue
        try:
            entry = _entry_of(row, str(app.timezone))
        except (ConfigError, OverflowError) as error:
            outcomes.append(RowOutcome(name, Action.REJECTED, str(error)))
            continue
        if isinstance(old, Entry):
            entry = replace(entry, paused=entry.paused or old.paused)
        if isinstance(unsent, Entry) and unsent.since_us < entry.since_us:
            # The old scheduler has sent a run since the last import, and only a new entry can be
            # given a last run.
            outdated.append(name)
        elif isinstance(old, Entry) and _content(old) == _content(entry):
            outcomes.append(RowOutcome(name, Action.UNCHANGED))
            continue
        changed[name] = entry
        outcomes.append(RowOutcome(name, Action.CREATED if old is None else Action.UPDATED))
    if not dry_run:
        for name in outdated:
            store.delete(name)
        store.set(changed)
        for name, entry in changed.items():
            if entry.paused and name in stored:
                store.set_paused(name, True)
    return sorted([*outcomes, *_rows_of_tenants()])


def _rows_of_tenants() -> Iterator[RowOutcome]:
    """Reject the rows in django-tenants' schemas, which only a tenant-aware scheduler reads."""
    from django_celery_beat.models import PeriodicTask

    for schema in other_schemas():
        with in_schema(schema):
            has_table = PeriodicTask._meta.db_table in connection.introspection.table_names()
            names = list(PeriodicTask.objects.values_list("name", flat=True)) if has_table else []
        reason = f"it belongs to the tenant {schema!r}; create it there with schedules(app).set"
        yield from (RowOutcome(name, Action.REJECTED, reason) for name in names)


def _import_state(
    client: Client, store: ScheduleStore, row: Any, old: Stored | None, dry_run: bool
) -> RowOutcome:
    """Import the pause and the last run of a row whose entry is defined in code."""
    name, last_us, records = row.name, _us(row.last_run_at), Records(store.application)
    reason = f"{'Celery' if name == _CLEANUP else 'beat_schedule'} defines it"
    pauses = not row.enabled and not (isinstance(old, Entry) and old.paused)
    advances = last_us > records.load(client, [name]).get(name, EntryRecord(0)).due_us
    if pauses:
        reason += "; it is paused because the row is disabled"
        if not dry_run:
            store.set_paused(name, True, is_in_code=True)
    if advances:
        reason += "; its last run is kept"
        if not dry_run:
            records.save(
                client, name, EntryRecord(last_us, row.total_run_count or 1, sent_us=last_us)
            )
            records.flush(client)
    return RowOutcome(name, Action.UPDATED if pauses or advances else Action.SKIPPED, reason)


def _read_rows() -> list[Any]:
    if not has_django_celery_beat():
        raise ConfigError(
            "django_celery_beat is not in INSTALLED_APPS, or DJANGO_SETTINGS_MODULE is not set"
        )
    from django_celery_beat.models import PeriodicTask

    # Zones are read as strings, because the model field fails the whole query for an unknown one.
    rows = (
        PeriodicTask.objects.select_related("interval", "crontab", "clocked")
        .defer("crontab__timezone")
        .annotate(zone=Cast("crontab__timezone", CharField()))
    )
    try:
        return sorted(rows, key=lambda row: str(row.name))
    except Error as error:
        raise ConfigError(f"cannot read django-celery-beat's tables: {error}") from error


def _is_imported(stored: Stored | None) -> bool:
    return isinstance(stored, Entry) and _NAME_HEADER in stored.options.get("headers", ())


def _content(entry: Entry) -> bytes:
    return encode_entry(replace(entry, start_us=0, since_us=0, runs=()))


def _is_finished(row: Any, now: datetime) -> bool:
    """Return whether a row runs only once, and will not run again.

    Soon after the run, django-celery-beat disables the row and resets its count.
    """
    if row.total_run_count and (row.one_off or row.clocked):
        return True
    return bool(row.clocked and not row.enabled and _us(row.clocked.clocked_time) <= to_us(now))


def _entry_of(row: Any, app_zone: str) -> Entry:
    """Convert a row. Raises `ConfigError` with the reason if that is not possible."""
    check_entry_name(row.name)
    if row.expires:
        raise ConfigError("a fixed expiry time is not supported; clear it or use expire_seconds")
    has_zone = row.crontab and getattr(settings, "DJANGO_CELERY_BEAT_TZ_AWARE", True)
    entry = build_entry(
        _schedule_of(row),
        row.task,
        _json_field(row, "args") or [],
        _json_field(row, "kwargs") or {},
        dict(_options_of(row)),
        timezone=row.zone if has_zone else app_zone,
        overlap="allow",
    )
    return replace(entry, paused=not row.enabled, **_progress_of(row, entry))


def _schedule_of(row: Any) -> str | timedelta | datetime:
    """Return a row's schedule. If it has several, the precedence is django-celery-beat's."""
    if row.one_off and (row.interval or row.crontab):
        raise ConfigError("a one-off crontab or interval is not supported; use a clocked schedule")
    if row.interval:
        try:
            return timedelta(**{row.interval.period: row.interval.every})
        except TypeError:
            raise ConfigError(f"the period {row.interval.period!r} is unknown") from None
    if row.crontab:
        return join_cron(getattr(row.crontab, name) for name in CRON_FIELDS)
    if row.solar_id:
        raise ConfigError("a solar schedule cannot be stored; move it to beat_schedule")
    if not row.clocked:
        raise ConfigError("the row has no schedule")
    at: datetime = maybe_make_aware(
        max(row.clocked.clocked_time, row.start_time or row.clocked.clocked_time)
    )
    return at


def _options_of(row: Any) -> Iterator[tuple[str, object]]:
    for name in ("queue", "exchange", "routing_key"):
        yield name, getattr(row, name) or None
    yield "priority", row.priority
    yield "expires", row.expire_seconds or None
    headers = _json_field(row, "headers") or {}
    if not isinstance(headers, dict):
        raise ConfigError(f"headers must be a mapping, not {type(headers).__name__}")
    yield "headers", {**headers, _NAME_HEADER: row.name}


def _progress_of(row: Any, entry: Entry) -> dict[str, Any]:
    """Return the `Entry` fields with which the next run is the one that the row is waiting for."""
    if entry.at_us:
        return {"since_us": entry.at_us - 1}
    not_before = _us(row.start_time)
    last = _us(row.last_run_at) or (0 if not_before else _us(row.date_changed))
    every = round(entry.every * 1e6)
    start = max(last, not_before - every) if every else 0
    return {"since_us": max(last, not_before - 1), "start_us": start}


def _json_field(row: Any, name: str) -> Any:
    try:
        return loads(getattr(row, name) or "null")
    except (ValueError, TypeError, RecursionError) as error:
        raise ConfigError(f"{name} is not valid JSON: {error}") from None


def _us(time: datetime | None) -> int:
    """Convert a time to Unix microseconds. A naive time is in UTC, as in django-celery-beat."""
    return 0 if time is None else to_us(maybe_make_aware(time))
