"""A `celery beat` scheduler that can run on several machines: `celery -A app beat -S raftmq`.

One scheduler is active and the others are on standby. When a scheduler is elected, it loads the
last run of each entry from the cluster. It then repeatedly waits for the next due time, publishes
the task and saves the run, until it loses its lock or resigns.

Entries from `beat_schedule` are handled here, one per tick. Entries that are set at run time are
handled in batches by `stored_runs.py`. `sender.py` explains why no run is sent twice.

Due times cannot be computed for an entry that overrides `is_due`. Such an entry is polled, as in
Celery's own scheduler, and its deduplication id contains the time of the previous run instead.

The active scheduler also stores a description of its entries for `raftmq schedule list`.
"""

from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

from celery.beat import Scheduler, SchedulingError
from celery.schedules import crontab
from celery.utils.log import get_logger
from kombu.exceptions import OperationalError
from kombu.utils.objects import cached_property
from msgspec.structs import replace

import kombu_transport.require_broker  # noqa: F401
from broker.client.schedule_store import ScheduleStore
from broker.client.schedules import (
    DATABASE_IGNORED,
    ENTRIES_MAX,
    Entry,
    EntryRecord,
    describe,
    earlier_runs,
)
from broker.errors import AccessRefused, RaftMQError, Refused, Unavailable
from kombu_transport.beat.agenda import Agenda
from kombu_transport.beat.descriptions import describe_entries, zone_name
from kombu_transport.beat.due import due_after, from_us, next_due, to_schedule_time, to_us, to_utc
from kombu_transport.beat.election import DOMAIN, BeatElection, BeatState
from kombu_transport.beat.extensions import has_django_celery_beat, overrides_is_due
from kombu_transport.beat.options import beat_options
from kombu_transport.beat.queue import DueQueue
from kombu_transport.beat.records import Records
from kombu_transport.beat.replaced import require_imported_rows, warn_of_replaced_scheduler
from kombu_transport.beat.sender import (
    SINGLE_WINDOW,
    Firing,
    QueueFull,
    Run,
    RunSender,
    missed_deadline,
)
from kombu_transport.beat.standby import StandbyCheck, call_hash, task_hashes
from kombu_transport.beat.stored_runs import StoredRuns

logger = get_logger(__name__)

STANDBY_S = 10.0
"""Maximum duration of one election attempt, in seconds."""
PAUSE_S = 1.0
"""Seconds to wait after an error. Half as long is used while a lease renewal is overdue."""
REFRESH_INTERVAL_S = 86_400.0
"""Interval in seconds at which records are rewritten so that they do not expire."""
POLL_MIN_S = 0.01
"""Minimum delay between calls to an entry's `is_due`, so that a delay of 0 cannot busy-loop."""
POLL_LATE_S = 30.0
"""How far after its estimated due time an entry may be polled. A health check warns after 60 s."""
POLL_MAX_S = 100 * 365 * 86_400.0
"""Maximum delay after a run, so that an infinite delay from `is_due` cannot overflow a date."""


class RaftMQScheduler(Scheduler):
    """A beat scheduler with leader election and failover.

    See docs/guides/periodic-tasks.md for usage, and `kombu_transport.beat.options` for the
    `raftmq_beat` setting.
    """

    edit_interval = 0.5
    """Seconds between the checks for edited entries and a lost lock, which make no network call."""

    def __init__(self, app: Any, *args: Any, **kwargs: Any) -> None:
        """Create the scheduler without connecting. Raises `ConfigError` for an invalid option."""
        self.options = beat_options(app)
        self.duties = BeatElection(app, self.options)
        self.records = Records(self.options.name)
        self._queue = DueQueue(self._wakeup_time)
        self._sender = RunSender(self)
        self._standby = StandbyCheck(app, self.options)
        self._has_campaigned = False
        self._agenda: Agenda | None = None  #: loaded after each election
        #: entries whose custom `is_due` returned false at the estimated time -> their `poll_us`
        self._declined: dict[str, int] = {}
        self._last_runs: dict[str, EntryRecord] = {}  #: each entry's record as of its latest run
        self._described: set[str] = set()  #: entries in the stored description
        self._renewed: Any = None
        super().__init__(app, *args, **kwargs)

    @property
    def info(self) -> str:
        return f"    . lock -> {self.options.name} (domain {DOMAIN})"

    def setup_schedule(self, *args: Any, **options: Any) -> None:
        super().setup_schedule(*args, **options)
        warn_of_replaced_scheduler(self)
        if has_django_celery_beat():
            logger.warning("beat: this scheduler %s", DATABASE_IGNORED)

    def apply_async(self, *args: Any, **kwargs: Any) -> Any:
        """Send an entry's task and record the outcome, which `apply_entry` would only log."""
        entry = self._sender.with_own_ids(args[0] if args else kwargs.pop("entry"))
        try:
            result = super().apply_async(entry, *args[1:], **kwargs)
        except SchedulingError as error:
            self._sender.record(error.__context__ or error)
            raise
        self._sender.record(result)
        return result

    def tick(self, *_: Any, **__: Any) -> float:
        """Send at most one due task, and return the number of seconds until the next tick.

        On standby, the call returns within `STANDBY_S` seconds.

        Raises:
            ScheduleConflict: The active scheduler has another `beat_schedule`, or the rows of
                django-celery-beat have not been imported.
        """
        try:
            state = self._campaign()
            if state is BeatState.STANDBY:
                self._agenda = None
                with suppress(Unavailable, Refused):  # the election reports an outage
                    self._standby.check(self.duties.client, dict(self.schedule))
                return 0.0
            if state is BeatState.UNSURE:
                return PAUSE_S / 2
            if state is BeatState.ELECTED:
                self._agenda = None
            agenda = self._agenda or self._take_over()
            agenda.refresh()
            wait = min(self._process_next_entry(agenda), self.edit_interval)
            until_stored = StoredRuns(self, self._sender, agenda).send_due(self._now())
            return wait if until_stored is None else min(wait, until_stored)
        except AccessRefused:
            raise  # the first login or a missing role; a later login raises `Unavailable`
        except (Unavailable, Refused, OperationalError, OSError) as error:
            logger.error("beat: cannot send due tasks, retrying in %g s: %s", PAUSE_S, error)
            self._disconnect()
            return PAUSE_S

    def close(self, *args: Any, **options: Any) -> None:
        """Write any unsaved records and resign, so that another scheduler can take over."""
        if self.duties.is_active():
            try:
                self.records.flush(self.duties.client)
                if self._agenda is not None:
                    self._agenda.flush()
            except RaftMQError as error:
                logger.warning(
                    "beat: cannot save the last run time, so the next scheduler may "
                    "resend the task: %s",
                    error,
                )
        self.duties.resign()
        super().close(*args, **options)

    @cached_property  # type: ignore[untyped-decorator]
    def connection(self) -> Any:
        connection = self.app.connection_for_write()
        connection.transport_options = {**connection.transport_options, "confirm_publish": True}
        return connection

    # --- scheduling loop ------------------------------------------------------------------

    def _campaign(self) -> BeatState:
        """The first attempt does not wait, so another application cannot inherit the lock."""
        if self._has_campaigned:
            return self.duties.state(min(STANDBY_S, self.max_interval))
        require_imported_rows(self)
        state = self.duties.state(0)
        self._has_campaigned = True
        return state

    def _take_over(self) -> Agenda:
        """Resume where the previous active scheduler stopped.

        An entry that has no stored record is scheduled from the current time.
        """
        self._queue, self._declined = DueQueue(self._wakeup_time), {}
        known = self.records.load(self.duties.client, self.schedule)
        self._last_runs = known
        for name, entry in list(self.schedule.items()):
            record = known.get(name)
            if record is None:
                self._advance(entry, self._now(), 0)
            else:
                self._advance(entry, from_us(record.due_us, UTC), record.count)
        self._save_all_records()
        self._agenda = Agenda(ScheduleStore(self.duties.client, self.options.name, watches=True))
        return self._agenda

    def _save_all_records(self) -> None:
        """Write every entry's record, which renews its TTL, and store the schedule description."""
        self._renewed = self._now()
        for entry in list(self.schedule.values()):
            self._save_record(entry)
        self.records.flush(self.duties.client)
        self._store_description()

    def _store_description(self) -> None:
        """Store the schedule's description in the cluster, logging a warning if it is rejected."""
        entries = dict(self.schedule)
        polled = {entry.name for entry in entries.values() if overrides_is_due(self, entry)}
        description = replace(
            describe_entries(entries.values(), self.duties.token, polled),
            ignores_database=has_django_celery_beat(),
            timezone=zone_name(self.app.timezone) or "",
            task_hashes=task_hashes(self.app, entries.values())[:ENTRIES_MAX],
            call_hashes=tuple(map(call_hash, list(entries.values())[:ENTRIES_MAX])),
        )
        try:
            describe(self.duties.client.results, self.options.name, description)
        except (Refused, UnicodeError) as error:
            logger.warning("beat: `raftmq schedule list` will not show this schedule: %s", error)
        self._described = set(entries)

    def _now(self) -> datetime:
        return to_utc(self.app.now())

    def _process_next_entry(self, agenda: Agenda) -> float:
        now = self._now()
        if not self._queue:
            is_old = now - self._renewed > timedelta(seconds=REFRESH_INTERVAL_S)
            if is_old or self.schedule.keys() != self._described:
                self._save_all_records()
            wakeup = self._queue.scan(self.schedule, now)
            if wakeup is None or wakeup > now:
                self.records.flush(self.duties.client)
                wait = self.max_interval if wakeup is None else (wakeup - now).total_seconds()
                return float(min(wait, self.max_interval))
        entry = self._queue.pop(self.schedule)
        if entry is not None:
            try:
                self._process(entry, now, agenda)
            except QueueFull as error:  # must not hold up the entries of other queues
                logger.error("beat: cannot send due tasks, retrying in %g s: %s", PAUSE_S, error)
                self._queue.defer(entry, now + timedelta(seconds=PAUSE_S))
        return 0.0

    def _process(self, entry: Any, now: datetime, agenda: Agenda) -> None:
        slot = agenda.slots.get(entry.name)
        control = Entry() if slot is None else slot.entry
        if overrides_is_due(self, entry):
            if control.paused:
                self._queue.defer(entry, now + timedelta(seconds=self.edit_interval))
            else:
                self._poll(entry, now)
        elif (due := self._due_after(entry, now)) > now:
            self._queue.defer(entry, due)
        elif control.paused or (not control.task and to_us(due) <= control.since_us):
            self._save_record(self._advance(entry, due, entry.total_run_count))
        else:
            self._fire(entry, due, now)

    def _wakeup_time(self, entry: Any, now: datetime) -> datetime:
        return now if overrides_is_due(self, entry) else self._due_after(entry, now)

    def _due_after(self, entry: Any, now: datetime) -> datetime:
        catch_up = timedelta(seconds=self.options.catch_up)
        try:
            return due_after(entry.schedule, entry.last_run_at, now, catch_up)
        except Exception:
            # One broken schedule must not block the others.
            logger.exception("beat: cannot compute when %r is due; check its schedule", entry.name)
            return now + timedelta(seconds=self.max_interval)

    def _poll(self, entry: Any, now: datetime) -> None:
        """Call the custom `is_due` method, and publish the task if it is due."""
        try:
            is_due, delay = self.is_due(entry)
            # After a run, the delay may be all that prevents an immediate rerun. Crontabs are
            # exempt, because they check the last run themselves.
            is_binding = is_due and not isinstance(entry.schedule, crontab)
            longest = POLL_MAX_S if is_binding else self.max_interval
            delay = self.max_interval if delay is None else min(longest, float(delay))
        except Exception:
            logger.exception("beat: cannot compute when %r is due; check its schedule", entry.name)
            is_due, delay = False, self.max_interval
        if is_due:
            # Read the clock again, so that the recorded run is not earlier than the time at which
            # `is_due` found the entry due.
            now = self._now()
            run_id = f"after:{to_us(to_utc(entry.last_run_at))}"
            firing = self._sender.send(Run(entry, now, run_id, now + SINGLE_WINDOW))
            if firing is None:
                return
            entry = self._record_run(entry, now, firing)
        # The estimate is void if it has passed, or will be long past at the next call of `is_due`.
        void_us = to_us(now + timedelta(seconds=max(0, delay - POLL_LATE_S)))
        poll_us, promised_us = (
            to_us(now + timedelta(seconds=max(0, delay))),
            self._declined.get(entry.name),
        )
        if self._next_us(entry) <= void_us if promised_us is None else poll_us > promised_us:
            self._declined[entry.name] = poll_us + int(POLL_LATE_S * 1e6)
            self._save_record(entry)  # otherwise `schedule list` would show the entry as overdue
        self._queue.defer(entry, now + timedelta(seconds=max(POLL_MIN_S, delay)))

    def _fire(self, entry: Any, due: datetime, now: datetime) -> None:
        """Publish the task unless its starting deadline has passed, then record the due time."""
        is_crontab = isinstance(entry.schedule, crontab)
        firing = missed_deadline(self.app, entry.name, due, now) if is_crontab else None
        if firing is None:
            catch_up = timedelta(seconds=self.options.catch_up)
            try:
                until = max(next_due(entry.schedule, due), due + catch_up)
            except Exception:  # noqa: BLE001  `_due_after` logs it at the next tick
                until = due + SINGLE_WINDOW
            firing = self._sender.send(Run(entry, due, str(to_us(due)), until))
        if firing is not None:
            self._record_run(entry, due, firing)

    def _record_run(self, entry: Any, at: datetime, firing: Firing) -> Any:
        """Record `at` as an entry's last run, save its record, and return the updated entry."""
        earlier = earlier_runs(self._last_runs.get(entry.name, EntryRecord(0)))
        self._last_runs[entry.name] = EntryRecord(to_us(at), **firing._asdict(), earlier=earlier)
        self._declined.pop(entry.name, None)
        entry = self._advance(entry, at, entry.total_run_count + 1)
        self._save_record(entry)
        return entry

    def _advance(self, entry: Any, last: datetime, count: int) -> Any:
        """Replace an entry with a copy whose last run is `last`, and return the copy."""
        last = to_schedule_time(entry.schedule, last)
        new = type(entry)(**dict(entry, last_run_at=last, total_run_count=count))
        self.schedule[entry.name] = new
        return new

    def _next_us(self, entry: Any) -> int:
        """Return the entry's next due time in Unix microseconds, or 0 if it is unknown."""
        if entry.name in self._declined:
            return 0
        try:
            return to_us(next_due(entry.schedule, entry.last_run_at))
        except Exception:  # noqa: BLE001  `_due_after` logs it, and `is_due` needs no estimate
            return 0

    def _save_record(self, entry: Any) -> None:
        last_us = to_us(to_utc(entry.last_run_at))
        record = replace(
            self._last_runs.get(entry.name, EntryRecord(0)),
            due_us=last_us,
            count=entry.total_run_count,
            next_us=self._next_us(entry),
            poll_us=self._declined.get(entry.name, 0),
        )
        self.records.save(self.duties.client, entry.name, record)

    def _disconnect(self) -> None:
        """Discard the connection so that the next publish reconnects."""
        self.__dict__.pop("producer", None)
        connection = self.__dict__.pop("connection", None)
        if connection is not None:
            connection.collect()
