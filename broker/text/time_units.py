"""The time units that durations and rates accept."""

from typing import Final

_DAY_MS: Final = 86_400_000
_UNITS_MS: Final = {
    **dict.fromkeys(("ms", "msec", "msecs", "millisecond", "milliseconds"), 1),
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1000),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60_000),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3_600_000),
    **dict.fromkeys(("d", "day", "days"), _DAY_MS),
    **dict.fromkeys(("w", "wk", "wks", "week", "weeks"), 7 * _DAY_MS),
    **dict.fromkeys(("y", "yr", "yrs", "year", "years"), 365 * _DAY_MS),
}


def unit_ms(unit: str) -> int | None:
    """Return the length of a unit in milliseconds, or None if it is unknown.

    Case is ignored, except that `M` is rejected because it may mean a month.
    """
    return None if unit == "M" else _UNITS_MS.get(unit.lower())
