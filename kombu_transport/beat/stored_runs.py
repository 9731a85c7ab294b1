"""Sends the due runs of stored entries, and the manual runs of all entries, in batches."""

from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple

from celery.utils.log import get_logger
from msgspec.structs import replace

from broker.client.schedules import REQUESTED, earlier_runs
from broker.client.session.checks import truncate_with_hash
from broker.errors import ConfigError
from broker.wire.queues import BEAT_REQUESTED
from broker.wire.task_ends import MESSAGE_MAX, truncate_text
from broker.wire.unique import ID_BYTES_MAX, UNIQUE
from kombu_transport.beat.agenda import Agenda, Slot
from kombu_transport.beat.due import from_us, to_us
from kombu_transport.beat.sender import (
    SINGLE_WINDOW,
    Firing,
    QueueFull,
    Run,
    RunSender,
    missed_deadline,
)
from kombu_transport.beat.timing import due_to_send, next_time, parse_cron
from kombu_transport.beat.validation import from_json

logger = get_logger(__name__)

BATCH_MAX: Final = 250
"""Maximum number of runs per batch. Edits are applied between batches."""
BATCH_PAUSE_US: Final = 100_000
"""Pause after a batch that left nothing due, so that closely spaced runs share the next batch."""
RETRY_US: Final = 5_000_000
"""Delay before the next attempt for a run that its queue did not accept."""


class _Planned(NamedTuple):
    slot: Slot
    run: Run
    requested_us: int  #: nonzero for a manual run


class StoredRuns:
    """Sends the runs that an `Agenda` reports as due, on behalf of a `RaftMQScheduler`."""

    def __init__(self, scheduler: Any, sender: RunSender, agenda: Agenda) -> None:
        self._scheduler, self._sender, self._agenda = scheduler, sender, agenda

    def send_due(self, now: datetime) -> float | None:
        """Send one batch, and return the seconds until the next run, or None if there is none."""
        agenda, now_us = self._agenda, to_us(now)
        slots = agenda.take_due(now_us, BATCH_MAX)
        unsent = dict.fromkeys(slots)
        try:
            planned = [each for slot in slots if (each := self._plan(slot, now, unsent))]
            if planned:
                self._send(planned, now_us, unsent)
        finally:
            for slot in unsent:
                agenda.wake_at(slot, now_us)
        if self._scheduler.duties.is_active():
            agenda.flush()
        wake_us = agenda.next_wake_us()
        if slots and wake_us > now_us:
            wake_us = max(wake_us, now_us + BATCH_PAUSE_US)
        return max(0, wake_us - now_us) / 1e6 if wake_us else None

    def _send(self, planned: list[_Planned], now_us: int, unsent: dict[Slot, None]) -> None:
        firings = self._sender.send_together([each.run for each in planned])
        for at, each in enumerate(planned):
            try:
                firing = self._sender.send(each.run) if firings is None else firings[at]
            except QueueFull as error:
                logger.error("beat: %s; retrying in %d s", error, RETRY_US // 1_000_000)
                del unsent[each.slot]
                self._agenda.wake_at(each.slot, now_us + RETRY_US)
                continue
            if firing is not None:
                del unsent[each.slot]
                self._record(each.slot, to_us(each.run.due), each.requested_us, firing)

    def _record(self, slot: Slot, due_us: int, requested_us: int, firing: Firing) -> None:
        record = replace(slot.record, **firing._asdict(), earlier=earlier_runs(slot.record))
        if requested_us:
            record = replace(record, requested_us=requested_us)
        else:
            record = replace(record, due_us=due_us, count=record.count + 1)
        self._agenda.record(slot, record)

    def _plan(self, slot: Slot, now: datetime, unsent: dict[Slot, None]) -> _Planned | None:
        """Return a slot's next run. If it cannot be sent, record that and return None."""
        requested_us, due = slot.requested_us, now
        try:
            if requested_us:
                entry = self._celery_entry(slot, is_requested=True)
                run = Run(entry, now, f"{REQUESTED}{requested_us}", now + SINGLE_WINDOW)
                return _Planned(slot, run, requested_us)
            catch_up = self._scheduler.options.catch_up
            first = from_us(slot.next_us, UTC)
            due = due_to_send(slot.name, slot.entry, first, now, catch_up)
            app = self._scheduler.app
            if slot.entry.cron and (missed := missed_deadline(app, slot.name, due, now)):
                del unsent[slot]
                self._record(slot, to_us(due), 0, missed)
                return None
            if slot.entry.at_us:
                until = now + SINGLE_WINDOW
            else:
                following = next_time(slot.name, slot.entry, due)
                until = max(following, due + timedelta(seconds=catch_up))
            run = Run(self._celery_entry(slot, is_requested=False), due, str(to_us(due)), until)
            return _Planned(slot, run, 0)
        except Exception as error:  # noqa: BLE001  one invalid entry must not block the others
            logger.error("beat: skipping a run of %r: %s", slot.name, error)
            del unsent[slot]
            fault = truncate_text(str(error), MESSAGE_MAX)
            self._record(slot, to_us(due), requested_us, Firing(fault=fault))
            return None

    def _celery_entry(self, slot: Slot, *, is_requested: bool) -> Any:
        scheduler, entry = self._scheduler, slot.entry
        extra: dict[str, Any] = {BEAT_REQUESTED: True} if is_requested else {}
        if (in_code := scheduler.schedule.get(slot.name)) is not None:
            if not is_requested:
                raise ConfigError("beat_schedule has an entry with the same name, which is used")
            options = _with_headers(in_code.options, extra)
            options.pop("task_id", None)  # the caller of `run` waits for the ID that it was given
            return type(in_code)(**dict(in_code, options=options))
        if not entry.task:
            raise ConfigError("the entry is not in the scheduler's beat_schedule")
        # A unique task keeps its own ID, so that it does not overlap with the application's calls.
        is_unique = hasattr(scheduler.app.tasks.get(entry.task), "unique_id")
        if entry.overlap == "merge" and not is_unique:
            id = f"beat:{scheduler.options.name}:{slot.name}"
            extra[UNIQUE] = truncate_with_hash(id, ID_BYTES_MAX)
        return scheduler.Entry(
            name=slot.name,
            task=entry.task,
            schedule=parse_cron(entry.cron, entry.timezone) if entry.cron else entry.every,
            args=from_json(entry.args),
            kwargs=from_json(entry.kwargs),
            options=_with_headers(from_json(entry.options), extra),
            app=scheduler.app,
        )


def _with_headers(options: dict[str, Any], defaults: dict[str, Any]) -> dict[str, Any]:
    return {**options, "headers": {**defaults, **(options.get("headers") or {})}}
