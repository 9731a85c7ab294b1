"""Computes when the entries of a schedule are due.

    due time of the last task --the schedule alone--> next due time --> next ...

A due time depends only on the due time before and on the schedule, never on a clock. So two
schedulers that replace each other compute the same due times. After a pause, all missed due times
of the last `catch_up` seconds are made up for. If there are none, only the latest missed one is.

All arithmetic is in UTC. Python compares and subtracts two datetimes of the same zone by their wall
clocks, which is wrong across a daylight saving change.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime, timedelta, timezone, tzinfo
from typing import Any

from celery.schedules import crontab
from celery.schedules import schedule as interval

from kombu_transport.beat.calendar import DAY, next_crontab_time, next_relative_time

EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)
MICROSECOND = timedelta(microseconds=1)
LEAST = timedelta(seconds=1)
"""The shortest time between two due times of an entry."""


class Clock:
    """A replacement for a schedule's `nowfun` that can be stopped at a time."""

    def __init__(self, now: Callable[[], datetime]) -> None:
        self._now = now
        self.held: datetime | None = None

    def __call__(self) -> datetime:
        return self._now() if self.held is None else self.held


def to_utc(time: datetime) -> datetime:
    """Return a time in UTC. As in Celery, a naive time is in UTC already."""
    return time.astimezone(timezone.utc) if time.tzinfo else time.replace(tzinfo=timezone.utc)


def to_schedule_time(schedule: Any, time: datetime) -> datetime:
    """Return a time in the zone of a schedule, to be passed to the schedule's own methods."""
    local = time.astimezone(_zone_of(schedule))
    # Before Celery 5.7 these methods add to the wall clock and drop `fold`, so in a repeated hour
    # they return a time in the past. With a fixed offset, the wall clock measures elapsed time.
    if local.fold or (isinstance(schedule, interval) and not schedule.relative):
        return local.astimezone(timezone(local.utcoffset() or timedelta()))
    return local


def _zone_of(schedule: Any) -> tzinfo:
    zone: tzinfo = getattr(schedule, "tz", None) or schedule.app.timezone
    return zone


def _inherits(schedule: Any, base: type, *methods: str) -> bool:
    return all(getattr(type(schedule), name, None) is getattr(base, name) for name in methods)


def next_due(schedule: Any, last: datetime) -> datetime:
    """Return the first due time after `last`, in UTC."""
    last = to_utc(last)
    if _inherits(schedule, crontab, "remaining_estimate", "remaining_delta"):
        due = next_crontab_time(schedule, last, _zone_of(schedule))
    elif not _inherits(schedule, interval, "remaining_estimate"):
        due = last + _remaining_at(schedule, last)
    elif schedule.relative:
        due = next_relative_time(schedule.run_every, last, _zone_of(schedule))
    else:
        due = last + schedule.run_every
    return due if due > last else last + LEAST


def _remaining_at(schedule: Any, last: datetime) -> timedelta:
    """Return the schedule's own estimate, with its clock stopped at the last run."""
    clock = schedule.nowfun
    if not isinstance(clock, Clock):
        clock = schedule.nowfun = Clock(clock or schedule.app.now)
    clock.held = to_schedule_time(schedule, last)
    try:
        remaining: timedelta = schedule.remaining_estimate(clock.held)
    finally:
        clock.held = None
    return remaining


def due_after(schedule: Any, last: datetime, now: datetime, catch_up: timedelta) -> datetime:
    """Return the next due time to send a task for, in UTC: the first one after `last` that is not
    skipped."""
    last, now = to_utc(last), to_utc(now)
    first = next_due(schedule, last)
    horizon = now - catch_up
    if first > horizon:
        return first
    if isinstance(schedule, interval) and schedule.run_every >= MICROSECOND:
        every: timedelta = schedule.run_every
        due = first
        # Skip most of the missed intervals in one step, unless they are calendar days.
        if (missed := (horizon - first) // every) > 1 and not (schedule.relative and every >= DAY):
            due = next_due(schedule, first + (missed - 2) * every)
        while due <= horizon and (later := next_due(schedule, due)) <= now:
            due = later
        return due
    due = next_due(schedule, horizon)
    if due <= now:
        return due
    back = timedelta(minutes=1)
    while True:
        due = next_due(schedule, max(last, horizon - back))
        if due <= now:
            break  # this is true at the latest for `last` itself
        back *= 2
    while (later := next_due(schedule, due)) <= now:
        due = later
    return due


def to_us(time: datetime) -> int:
    """Return the exact number of microseconds since 1970."""
    return (time - EPOCH) // MICROSECOND


def from_us(us: int, zone: Any) -> datetime:
    return (EPOCH + us * MICROSECOND).astimezone(zone)
