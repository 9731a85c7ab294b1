"""Human-readable descriptions of schedule entries, which nodes can display without Celery."""

from collections.abc import Collection, Iterable, Sequence
from datetime import UTC, timedelta
from itertools import pairwise
from typing import Any, Final

from celery.schedules import crontab, solar
from celery.schedules import schedule as interval

from broker.client.schedules import ENTRIES_MAX, DescribedEntry, Description
from broker.text.formatting import period_text
from broker.wire.task_ends import NAME_MAX, truncate_text

DAYS: Final = ("Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday")
MONTHS: Final = (
    *("", "January", "February", "March", "April", "May", "June"),
    *("July", "August", "September", "October", "November", "December"),
)
TIMES_MAX: Final = 6
"""Maximum number of times of day that are listed individually."""


def describe_entries(
    entries: Collection[Any], token: int, polled: Collection[str] = ()
) -> Description:
    """Build the description of a scheduler's entries.

    Args:
        entries: The schedule entries.
        token: The fencing token of the scheduler's lock.
        polled: The names of entries that override `is_due`.
    """
    described = [
        DescribedEntry(
            str(entry.name),
            truncate_text(str(entry.task), NAME_MAX),
            truncate_text(schedule_text(entry.schedule), NAME_MAX),
            0 if entry.name in polled else _every_us(entry.schedule),
        )
        for entry in list(entries)[:ENTRIES_MAX]
    ]
    return Description(token, described, len(entries) - len(described))


def zone_name(zone: object) -> str | None:
    """Return the IANA name of a time zone, or None if it has none, like a machine's local zone."""
    name = "UTC" if zone is UTC else getattr(zone, "key", None) or getattr(zone, "zone", zone)
    return name if isinstance(name, str) else None


def _every_us(schedule: Any) -> int:
    is_plain = type(schedule) is interval and not schedule.relative
    return int(schedule.run_every // timedelta(microseconds=1)) if is_plain else 0


def schedule_text(schedule: Any) -> str:
    """Describe a schedule, for example "at 04:00 on Monday to Friday (Europe/Berlin)"."""
    try:
        if type(schedule) is interval:
            return interval_text(schedule.run_every.total_seconds())
        if type(schedule) is crontab:
            return _crontab_text(schedule)
        if type(schedule) is solar:
            return f"at {schedule.event.replace('_', ' ')} at {schedule.lat:g}, {schedule.lon:g}"
        return repr(schedule)  # a subclass may compute its due times differently
    except Exception:  # noqa: BLE001  from a custom schedule class
        return type(schedule).__name__


def interval_text(seconds: float) -> str:
    return "every " + period_text(seconds).removeprefix("1 ")


def _crontab_text(schedule: Any) -> str:
    minutes, hours = sorted(schedule.minute), sorted(schedule.hour)
    days = []
    if len(schedule.day_of_week) < 7:
        # Start the week on Monday so that a weekend reads "Saturday and Sunday".
        week = (day or 7 for day in schedule.day_of_week)
        days.append(f"on {_format_ranges(week, (*DAYS, DAYS[0]))}")
    if len(schedule.day_of_month) < 31:
        numbers = _format_ranges(schedule.day_of_month)
        days.append(f"if that is day {numbers}" if days else f"on day {numbers}")
        days.append("of the month")
    if len(schedule.month_of_year) < 12:
        days.append(f"in {_format_ranges(schedule.month_of_year, MONTHS)}")
    if len(minutes) * len(hours) <= TIMES_MAX:
        times = _join_with_and([f"{hour:02}:{minute:02}" for hour in hours for minute in minutes])
        text = f"at {times} {' '.join(days) or 'every day'}"
    else:
        text = " ".join((_times_text(minutes, hours), *days))
    return text if len(hours) == 24 and not days else f"{text} ({schedule.tz})"


def _times_text(minutes: Sequence[int], hours: Sequence[int]) -> str:
    if hours[-1] - hours[0] == len(hours) - 1:
        which = "" if len(hours) == 24 else f" from {hours[0]:02}:00 to {hours[-1]:02}:59"
        of = f"every hour{which}"
    else:
        which, of = f" in the hours {_format_ranges(hours)}", f"the hours {_format_ranges(hours)}"
    if step := _step(minutes, 60):
        return ("every minute" if step == 1 else f"every {step} minutes") + which
    if (step := _step(hours, 24)) > 1:
        return f"every {step} hours at minute {_format_ranges(minutes)}"
    return f"at minute {_format_ranges(minutes)} of {of}"


def _step(numbers: Sequence[int], cycle: int) -> int:
    """Return n if `numbers` are exactly the multiples of n in `cycle` (cron's `*/n`), else 0."""
    steps = {later - number for number, later in pairwise([*numbers, cycle])}
    return steps.pop() if len(numbers) > 1 and numbers[0] == 0 and len(steps) == 1 else 0


def _format_ranges(numbers: Iterable[int], names: Sequence[str] = ()) -> str:
    """Format numbers, or their names, as ranges such as "1 to 5, 8 and 9"."""
    runs: list[list[int]] = []
    for number in sorted(numbers):
        if runs and runs[-1][-1] == number - 1:
            runs[-1].append(number)
        else:
            runs.append([number])
    words: list[str] = []
    for run in runs:
        named = [names[number] if names else str(number) for number in run]
        words += named if len(run) < 3 else [f"{named[0]} to {named[-1]}"]
    return _join_with_and(words)


def _join_with_and(words: Sequence[str]) -> str:
    return " and ".join(filter(None, (", ".join(words[:-1]), words[-1])))
