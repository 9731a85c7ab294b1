"""Maps the wall-clock times of a schedule to instants in UTC, across daylight saving changes.

A wall-clock time that a change skips keeps the offset from before the change, so 02:30 becomes
03:30. A time that a change repeats has two instants. The calculation is not left to Celery,
because its versions disagree on these days and schedulers must compute the same due times.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, time, timedelta, timezone, tzinfo
from typing import Any, Final

DAY: Final = timedelta(days=1)
HOUR: Final = timedelta(hours=1)
MINUTE: Final = timedelta(minutes=1)
SEARCH_DAYS: Final = 41 * 366
"""The longest gap of a valid crontab is 40 years: February 29 on a given day of the week."""


def next_crontab_time(crontab: Any, last: datetime, zone: tzinfo) -> datetime:
    """Return the first instant after `last` that matches a crontab.

    As in cron, a crontab with a wildcard hour or minute keeps running through a repeated hour, and
    one with fixed times runs only at their first occurrence. Raise `ValueError` if no date matches.
    """
    repeats = len(crontab.hour) == 24 or str(crontab._orig_minute).startswith("*")
    # Near a change, an earlier wall-clock time can be a later instant.
    start = last.replace(tzinfo=None) + min(_offsets_around(last, zone))
    candidates: list[datetime] = []
    for wall in _matching_times(crontab, start):
        instants = _instants(wall, zone)
        candidates += [each for each in instants[: 2 if repeats else 1] if each > last]
        if instants[0] > last and _wall_time(instants[0], zone) == wall:
            return min(candidates)  # every later wall-clock time is a later instant
    raise ValueError(f"{crontab!r} matches no date")


def next_relative_time(every: timedelta, last: datetime, zone: tzinfo) -> datetime:
    """Return the end of an interval with `relative=True`, which Celery rounds down to the local
    day, hour, minute or second."""
    end = last + every
    if every >= DAY:
        midnight = datetime.combine(_wall_time(last, zone) + every, time())
        return next((each for each in _instants(midnight, zone) if each > last), end)
    wall = _wall_time(end, zone).replace(microsecond=0)
    if every >= MINUTE:
        wall = wall.replace(second=0, minute=0 if every >= HOUR else wall.minute)
    return max((each for each in _instants(wall, zone) if last < each <= end), default=end)


def _matching_times(crontab: Any, start: datetime) -> Iterator[datetime]:
    """Yield the naive times after `start` that match a crontab, in ascending order."""
    hours, minutes = sorted(crontab.hour), sorted(crontab.minute)
    for number in range(SEARCH_DAYS):
        day = start.date() + number * DAY
        if (
            day.month in crontab.month_of_year
            and day.day in crontab.day_of_month
            and day.isoweekday() % 7 in crontab.day_of_week
        ):
            for hour in hours:
                if number or hour >= start.hour:
                    walls = (datetime.combine(day, time(hour, minute)) for minute in minutes)
                    yield from (wall for wall in walls if wall > start)


def _instants(wall: datetime, zone: tzinfo) -> list[datetime]:
    """Return the one or two instants of a naive time, in ascending order."""
    # `replace(tzinfo=zone)` would be shorter, but is wrong for the zones of pytz.
    as_utc = wall.replace(tzinfo=timezone.utc)
    before, after = (as_utc - offset for offset in _offsets_around(as_utc, zone))
    return sorted(each for each in {before, after} if _wall_time(each, zone) == wall) or [before]


def _offsets_around(instant: datetime, zone: tzinfo) -> list[timedelta]:
    """Return the UTC offsets of a zone one day before and one day after an instant."""
    return [(instant + step).astimezone(zone).utcoffset() or timedelta() for step in (-DAY, DAY)]


def _wall_time(instant: datetime, zone: tzinfo) -> datetime:
    return instant.astimezone(zone).replace(tzinfo=None)
