"""A scheduler for `celery beat` that can run on several machines: `celery -A app beat -S raftmq`.

    elected --> reads what was sent last --> waits for the next due time --> sends --> saves it
       ^                                             ^                                   |
       |                                             +-----------------------------------+
       +-- on standby <-- lost its lock, or resigned

One scheduler is active, and the others are on standby. The active one publishes each due task once,
with a confirm and a deduplication id. The id consists of the entry and its due time (`beat_due`)
and is remembered for an hour. If the active scheduler dies or pauses, the next one continues after
the last saved due time. If both send the same task, the broker drops the second message.

The active scheduler also describes its entries in the cluster, for `raftmq schedule list`.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any, NamedTuple

from celery.beat import Scheduler, SchedulingError
from celery.schedules import crontab
from celery.utils.log import get_logger
from kombu.exceptions import OperationalError
from kombu.utils.objects import cached_property

from broker.client.schedules import describe
from broker.client.session.checks import bounded
from broker.errors import AccessRefused, RaftMQError, Refused, Unavailable
from broker.wire.queues import BEAT_DUE
from broker.wire.task_ends import MESSAGE_MAX, cut, name_of
from kombu_transport.beat_due import due_after, from_us, next_due, to_us
from kombu_transport.beat_election import DOMAIN, BeatElection, BeatState
from kombu_transport.beat_options import beat_options
from kombu_transport.beat_records import Record, Records
from kombu_transport.beat_words import description_of
from kombu_transport.envelope import DEDUPLICATION_ID, DEDUPLICATION_WINDOW

logger = get_logger(__name__)

WINDOW_MS = 3_600_000
STANDBY_S = 10.0
"""Longest time for one attempt to be elected, and for one sleep."""
PAUSE_S = 1.0
"""Pause after an error. While the lock is in jeopardy, the pause is half as long."""
RENEWED_S = 86_400.0
"""Records are written again after this time, before they expire."""
DEDUPLICATION_ID_MAX = 250


class Firing(NamedTuple):
    """What became of a due time: the last three fields of a `Record`."""

    task_id: str = ""
    sent_us: int = 0
    fault: str = ""


class RaftMQScheduler(Scheduler):
    """The scheduler. See docs/tasks.md, and `kombu_transport.beat_options` for the setting
    `raftmq_beat`."""

    def __init__(self, app: Any, *args: Any, **kwargs: Any) -> None:
        """Raise `ConfigError` if an option is wrong. This does not connect."""
        self.options = beat_options(app)
        self.duties = BeatElection(app, self.options)
        self.records = Records(self.options.name)
        self._dues: dict[str, tuple[Any, Any]] = {}
        self._firings: dict[str, Firing] = {}  #: the last one of each entry
        self._described: set[str] = set()  #: the entries that the cluster knows
        self._knows = False  #: whether the records were read since the last election
        self._renewed: Any = None
        super().__init__(app, *args, **kwargs)

    @property
    def info(self) -> str:
        return f"    . lock -> {self.options.name} (domain {DOMAIN})"

    def tick(self, *_: Any, **__: Any) -> float:
        """Send one due task. Return the seconds until the next call.

        A scheduler on standby returns within `STANDBY_S`.
        """
        try:
            state = self.duties.state(min(STANDBY_S, self.max_interval))
            if state is BeatState.STANDBY:
                return 0.0
            if state is BeatState.UNSURE:
                return PAUSE_S / 2
            if state is BeatState.ELECTED:
                self._knows = False
            if not self._knows:
                self._take_over()
            return self._turn()
        except AccessRefused:
            raise  # a later try would get the same answer, so the process ends with it
        except (Unavailable, Refused, OperationalError, OSError) as error:
            logger.error("beat: cannot send due tasks, trying again in %g s: %s", PAUSE_S, error)
            self._disconnect()
            return PAUSE_S

    def close(self) -> None:
        """Save what is not saved yet, and let another scheduler take over."""
        if self.duties.is_active():
            try:
                self.records.settle(self.duties.client)
            except RaftMQError as error:
                logger.warning(
                    "beat: cannot save when the last task was sent, so the next scheduler may "
                    "send it again: %s",
                    error,
                )
        self.duties.end()
        super().close()

    @cached_property  # type: ignore[untyped-decorator]
    def connection(self) -> Any:
        connection = self.app.connection_for_write()
        connection.transport_options = {**connection.transport_options, "confirm_publish": True}
        return connection

    # --- turns ----------------------------------------------------------------------------

    def _take_over(self) -> None:
        """Continue where the last active scheduler stopped. New entries begin now."""
        self._dues = {}
        known = self.records.load(self.duties.client, self.schedule)
        self._firings = {name: Firing(r.task_id, r.sent_us, r.fault) for name, r in known.items()}
        for name, entry in list(self.schedule.items()):
            record = known.get(name)
            if record is None:
                self._advance(entry, self.app.now(), 0)
            else:
                self._advance(entry, from_us(record.due_us, self.app.timezone), record.count)
        self._note_all()
        self._knows = True

    def _note_all(self) -> None:
        """Write the records of all entries, also those that exist already."""
        self._renewed = self.app.now()
        for entry in list(self.schedule.values()):
            self._note(entry)
        self.records.settle(self.duties.client)
        self._describe()

    def _describe(self) -> None:
        """Tell the cluster the entries. Tasks are sent even if it refuses that."""
        entries = dict(self.schedule)
        description = description_of(entries.values(), self.duties.token)
        try:
            describe(self.duties.client.results, self.options.name, description)
        except (Refused, UnicodeError) as error:
            logger.warning("beat: `raftmq schedule list` will not show this schedule: %s", error)
        self._described = set(entries)

    def _turn(self) -> float:
        now = self.app.now()
        is_old = now - self._renewed > timedelta(seconds=RENEWED_S)
        if is_old or self.schedule.keys() != self._described:
            self._note_all()
        due, entry = min(
            ((self._due(entry, now), entry) for entry in self.schedule.values()),
            key=lambda each: each[0],
            default=(None, None),
        )
        wait = self.max_interval if due is None else (due - now).total_seconds()
        if wait > 0:
            self.records.settle(self.duties.client)
            # Do not sleep longer, because the scheduler may lose its lock meanwhile and must be a
            # candidate again.
            return float(min(wait, self.max_interval, STANDBY_S))
        self._fire(entry, due, now)
        return 0.0

    def _due(self, entry: Any, now: Any) -> Any:
        """Return the next due time of an entry. It is remembered until the entry changes."""
        known = self._dues.get(entry.name)
        if known is not None and known[0] is entry and known[1] > now:
            return known[1]
        due = self._due_after(entry, now)
        self._dues[entry.name] = entry, due
        return due

    def _due_after(self, entry: Any, now: Any) -> Any:
        catch_up = timedelta(seconds=self.options.catch_up)
        try:
            last = entry.schedule.maybe_make_aware(entry.last_run_at)
            return due_after(entry.schedule, last, now, catch_up)
        except Exception:
            # One faulty schedule must not stop the others.
            logger.exception("beat: cannot compute when %r is due; check its schedule", entry.name)
            return now + timedelta(seconds=self.max_interval)

    def _fire(self, entry: Any, due: Any, now: Any) -> None:
        """Publish the task, unless its deadline is over. In both cases this due time is done."""
        deadline = self.app.conf.get("beat_cron_starting_deadline")
        late = (now - due).total_seconds()
        if deadline is not None and isinstance(entry.schedule, crontab) and late > deadline:
            logger.warning(
                "beat: %s is not sent, because it was due %d s ago and "
                "beat_cron_starting_deadline is over",
                entry.name,
                late,
            )
            firing: Firing | None = Firing(fault="beat_cron_starting_deadline was over")
        else:
            firing = self._publish(entry, due)
        if firing is None:
            return
        self._firings[entry.name] = firing
        self._note(self._advance(entry, due, entry.total_run_count + 1))

    def _publish(self, entry: Any, due: Any) -> Firing | None:
        """Publish the task. Return None if this scheduler is not active any more. Raise an error
        if the broker cannot be reached."""
        producer = self.producer  # connects
        if not self.duties.is_active():
            return None
        logger.info("Scheduler: Sending due task %s (%s)", entry.name, entry.task)
        id = f"beat:{self.options.name}:{entry.name}:"
        headers = {
            DEDUPLICATION_ID: bounded(id, DEDUPLICATION_ID_MAX - 20) + str(to_us(due)),
            DEDUPLICATION_WINDOW: WINDOW_MS,
            BEAT_DUE: due.isoformat(),
            **(entry.options.get("headers") or {}),
        }
        # No retries, because a retry connects again after a pause of any length.
        options = {**entry.options, "headers": headers, "retry": False}
        sent = type(entry)(**dict(entry, options=options))
        sent_us = to_us(self.app.now())
        try:
            result = self.apply_async(sent, producer=producer, advance=False)
        except SchedulingError as error:
            cause = error.__context__
            connection = self.connection
            if isinstance(
                cause,
                (
                    Unavailable,
                    OperationalError,
                    OSError,
                    *connection.recoverable_connection_errors,
                    *connection.recoverable_channel_errors,
                ),
            ):
                raise OperationalError(str(error)) from error
            logger.exception("beat: cannot send %s; this run is skipped", entry.name)
            return Firing(fault=cut(f"{type(cause).__name__}: {cause}", MESSAGE_MAX))
        return Firing(name_of(getattr(result, "id", None)), sent_us)

    def _advance(self, entry: Any, last: Any, count: int) -> Any:
        """Replace the entry by one that was sent last at this time, and return it."""
        new = type(entry)(**dict(entry, last_run_at=last, total_run_count=count))
        self.schedule[entry.name] = new
        return new

    def _note(self, entry: Any) -> None:
        last = entry.schedule.maybe_make_aware(entry.last_run_at)
        try:
            next_us = to_us(next_due(entry.schedule, last))
        except Exception:  # noqa: BLE001  `_due_after` logs it
            next_us = 0
        firing = self._firings.get(entry.name, Firing())
        record = Record(to_us(last), entry.total_run_count, next_us, *firing)
        self.records.save(self.duties.client, entry.name, record)

    def _disconnect(self) -> None:
        """Drop the connection, so that the next publish opens another one."""
        self.__dict__.pop("producer", None)
        connection = self.__dict__.pop("connection", None)
        if connection is not None:
            connection.collect()
