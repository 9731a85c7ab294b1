"""Parses human-readable durations and sizes, such as `90`, `1.5h`, `30 mins`, `10MB` and `2Gi`."""

import re
from contextlib import suppress
from math import inf
from typing import Final

from broker.text.time_units import unit_ms

_BYTES: Final = {
    **dict.fromkeys(("b", "byte", "bytes"), 1),
    **{f"{sign}b": 1000**power for power, sign in enumerate("kmgt", 1)},
    **{f"{sign}{end}": 1024**power for power, sign in enumerate("kmgt", 1) for end in ("i", "ib")},
}
_NUMBER: Final = r"[0-9]{1,30}(?:\.[0-9]+)?|\.[0-9]+"
_PART: Final = re.compile(rf"({_NUMBER})\s*([A-Za-z]+)", re.ASCII)
_DURATION: Final = re.compile(rf"(?:{_PART.pattern}\s*)+", re.ASCII)
_THOUSANDS: Final = re.compile(r"[1-9][0-9]{0,2}\.[0-9]{3}")
"""Matches numbers like 60.000, which means sixty thousand in many locales.

Fractional milliseconds and bytes are never intended, so these units reject such a number.
"""
_MONTHS: Final = re.compile(r" y\w* m\b| m [wd]")
"""Matches the units of durations such as 1y6m and 1m15d, where `m` is in the position of months."""
_NUMBER_MAX: Final = 1e30
"""Largest accepted number, chosen so that converting it to a smaller unit cannot overflow."""


def parse_duration(text: str, unit_s: float = 1.0) -> float:
    """Parse a duration and return it in seconds. Raise `ValueError` if it is invalid.

    `unit_s` is the unit, in seconds, that is assumed for a bare number.
    """
    text = text.strip()
    number = inf
    with suppress(ValueError):
        number = float(text)
    if 0 <= number < _NUMBER_MAX:
        if unit_s < 1 and (_THOUSANDS.fullmatch(text) or not number.is_integer()):
            raise _ambiguous("milliseconds", "60000 or 60s")
        return number * unit_s
    found = _PART.findall(text) if _DURATION.fullmatch(text) else []
    parts = [(digits, unit_ms(unit) or 0) for digits, unit in found]
    if not parts or not all(length_ms for _, length_ms in parts):
        raise ValueError("not a duration: use a value such as 90s, 15m, 1h30m, 2h or 1d")
    if any(length_ms == 1 and _THOUSANDS.fullmatch(digits) for digits, length_ms in parts):
        raise _ambiguous("milliseconds", "60000ms or 60s")
    if _MONTHS.search("".join(f" {unit.lower()}" for _, unit in found)):
        raise ValueError("ambiguous: m means minutes, so write months as days, or minutes as min")
    return sum(float(digits) * (length_ms / 1000) for digits, length_ms in parts)


def size(text: str) -> int:
    """Parse a size and return it in bytes. Raise `ValueError` if it is invalid.

    kB, MB and GB are powers of 1000; KiB, MiB and GiB (or Ki, Mi and Gi) are powers of 1024. A bare
    K, M or G is rejected because Kubernetes and Docker interpret it differently.
    """
    text = text.strip()
    if text.isascii() and text.isdigit():
        return int(text)
    found = _PART.fullmatch(text)
    if found is None or found[2].lower() not in _BYTES:
        raise ValueError(
            "not a size: use a value such as 1000000, 10MB (decimal) or 10MiB (binary)"
        )
    unit = _BYTES[found[2].lower()]
    if unit == 1 and _THOUSANDS.fullmatch(found[1]):
        raise _ambiguous("bytes", "60000 or 60kB")
    return int(float(found[1]) * unit)


def _ambiguous(unit: str, examples: str) -> ValueError:
    return ValueError(f"ambiguous number: write {unit} without a '.', as in {examples}")
