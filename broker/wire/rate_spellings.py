"""Translates rates as users write them into the form that every replica parses.

`key_limits.rate_of` runs inside `apply`, and replicas of earlier versions ignore a rate that it
does not accept. Its grammar therefore cannot grow. Instead, the node that receives an operation
rewrites other spellings before it proposes the command.
"""

import re
from collections.abc import Mapping
from fractions import Fraction
from math import ceil
from typing import Any, Final

from broker.text.time_units import unit_ms
from broker.wire.key_limits import Rate, rate_of

RATE_SETTINGS: Final = ("rate", "rate-per-key")

_NUMBER: Final = r"[0-9]{1,12}(?:\.[0-9]{1,20})?|\.[0-9]{1,20}"
_RATE: Final = re.compile(rf"({_NUMBER})(?: *(?:/| per ) *({_NUMBER})? *([A-Za-z]+))?", re.ASCII)
_THOUSANDS: Final = re.compile(r"[1-9][0-9]{0,2}\.000")
"""Matches ambiguous numbers such as 1.000, which means one thousand in many locales."""


def parse_rate(text: str) -> tuple[Fraction, Fraction] | None:
    """Return the count and the window in milliseconds of a rate, or None if it is invalid."""
    found = _RATE.fullmatch(text.strip())
    if found is None or _THOUSANDS.fullmatch(found[1]):
        return None
    unit = unit_ms(found[3] or "s")
    if unit is None:
        return None
    count, window_ms = Fraction(found[1]), Fraction(found[2] or 1) * unit
    return (count, window_ms) if count and window_ms else None


def canonical_rate(value: Any) -> Any:
    """Rewrite a rate in a form that `rate_of` accepts. Other values are returned unchanged.

    A fractional count is replaced by a whole number, and the window is scaled to keep the same
    average rate: `0.5/s` becomes `1/2s` and `2.5/s` becomes `2/800ms`. The window is rounded up, so
    the rate is never exceeded.
    """
    if type(value) not in (str, float) or isinstance(rate_of(value), Rate):
        return value
    parsed = parse_rate(str(value))
    if parsed is None:
        return value
    count, window_ms = parsed
    starts = max(1, int(count))
    return str(Rate(starts, ceil(window_ms * starts / count)))


def with_canonical_rates(settings: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return a policy's settings or a queue's arguments with `canonical_rate` applied to each rate.

    Pass the prefix `x-` for queue arguments.
    """
    names = [prefix + name for name in RATE_SETTINGS]
    return {
        name: canonical_rate(value) if name in names else value for name, value in settings.items()
    }
