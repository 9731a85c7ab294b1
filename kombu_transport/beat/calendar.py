"""Converts wall-clock schedule times to UTC, allowing for daylight saving transitions.

A time that a transition skips keeps the earlier offset, so 02:30 becomes 03:30. A repeated time
maps to two instants. Celery's own calculation is not used because its versions disagree on
transition days, and all schedulers must compute the same due times.
"""

from collections.abc import Iterator
from datetime import UTC, datetime, time, timedelta, tzinfo
from typing import Any, Final

DAY: Final = timedelta(days=1)
HOUR: Final = timedelta(hours=1)
MINUTE: Final = timedelta(minutes=1)
SEARCH_DAYS: Final = 41 * 366
"""Number of days to search for a crontab's next match.

The longest gap in a valid crontab is 40 years (February 29 on a given weekday).
"""


def next_crontab_time(crontab: Any, last: datetime, zone: tzinfo) -> datetime:
    """Return the first instant after `last` that matches the crontab.

    As in cron, a crontab with a wildcard hour or minute keeps firing during a repeated hour,
    whereas fixed times fire only on their first occurrence. Raises `ValueError` if no date matches.
    """
    repeats = len(crontab.hour) == 24 or str(crontab._orig_minute).startswith("*")
    # Near a transition, an earlier wall-clock time can map to a later instant.
    start = last.replace(tzinfo=None) + min(_offsets_around(last, zone))
    candidates: list[datetime] = []
    for wall in _matching_times(crontab, start):
        instants = _instants(wall, zone)
        candidates += [each for each in instants[: 2 if repeats else 1] if each > last]
        if instants[0] > last and _wall_time(instants[0], zone) == wall:
            return min(candidates)  # all later wall-clock times map to later instants
    raise ValueError(f"{crontab!r} matches no date")


def next_relative_time(every: timedelta, last: datetime, zone: tzinfo) -> datetime:
    """Return the next due time of an interval schedule with `relative=True`.

    Like Celery, this rounds down to the local day, hour, minute or second.
    """
    end = last + every
    if every >= DAY:
        midnight = datetime.combine(_wall_time(last, zone) + every, time())
        return next((each for each in _instants(midnight, zone) if each > last), end)
    wall = _wall_time(end, zone).replace(microsecond=0)
    if every >= MINUTE:
        wall = wall.replace(second=0, minute=0 if every >= HOUR else wall.minute)
    return max((each for each in _instants(wall, zone) if last < each <= end), default=end)


def _matching_times(crontab: Any, start: datetime) -> Iterator[datetime]:
    """Yield the naive datetimes after `start` that match the crontab, in ascending order."""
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
    """Return the one or two UTC instants for a naive local time, in ascending order."""
    # `replace(tzinfo=zone)` would be simpler, but gives wrong results for pytz time zones.
    as_utc = wall.replace(tzinfo=UTC)
    before, after = (as_utc - offset for offset in _offsets_around(as_utc, zone))
    return sorted(each for each in {before, after} if _wall_time(each, zone) == wall) or [before]


def _offsets_around(instant: datetime, zone: tzinfo) -> list[timedelta]:
    """Return the zone's UTC offsets one day before and one day after `instant`."""
    return [(instant + step).astimezone(zone).utcoffset() or timedelta() for step in (-DAY, DAY)]


def _wall_time(instant: datetime, zone: tzinfo) -> datetime:
    return instant.astimezone(zone).replace(tzinfo=None)
