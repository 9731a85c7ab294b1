"""Parses and validates a queue's concurrency and rate limits.

    argument (policy: without `x-`)      value                          if both are set
    x-running, x-running-per-key         concurrent tasks, at least 1   the smaller
    x-rate, x-rate-per-key               "60/m", "10/5s"; 7 is "7/s"    the slower
    x-rate-margin                        ms, at least 0                 the argument

Earlier releases accepted these arguments with any value and rejected these policy settings. For
compatibility, the values are validated only in commands with `has_limits`, and an invalid value in
a log is ignored.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from broker.wire.base import describe_type

RUNNING_MAX: Final = 1_000_000
STARTS_MAX: Final = 1_000_000
"""Maximum number of task starts per rate window. A shard stores 8 bytes for each start."""
WINDOW_MS_MAX: Final = 31 * 86_400_000
MARGIN_MS: Final = 100
MARGINS_PER_WINDOW: Final = 50
"""Divisor that gives the default rate margin from the rate's window.

The default margin is never less than `MARGIN_MS`. See `KeyLimits.margin_ms` for its purpose.
"""

_UNITS_MS: Final = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1000, "ms": 1}
_UNIT_NAMES: Final = {
    **{unit: unit for unit in _UNITS_MS},
    **dict.fromkeys(("sec", "secs", "second", "seconds"), "s"),
    **dict.fromkeys(("min", "mins", "minute", "minutes"), "m"),
    **dict.fromkeys(("hr", "hour", "hours"), "h"),
    **dict.fromkeys(("day", "days"), "d"),
}
_RATE: Final = re.compile(r"([0-9]{1,12})(?: */ *([0-9]{0,12}) *([a-z]+))?", re.ASCII)


class Rate(msgspec.Struct, frozen=True, array_like=True):
    """A rate limit: at most `starts` tasks start in any sliding window of `window_ms`."""

    starts: int
    window_ms: int

    def __str__(self) -> str:
        unit, size = next(item for item in _UNITS_MS.items() if not self.window_ms % item[1])
        return f"{self.starts}/{'' if self.window_ms == size else self.window_ms // size}{unit}"

    def is_slower_than(self, other: Rate) -> bool:
        return self.starts * other.window_ms < other.starts * self.window_ms


class KeyLimits(msgspec.Struct, frozen=True, array_like=True):
    """The limits for a queue and for each of its fairness keys. None means unlimited."""

    running: int | None = None
    running_per_key: int | None = None
    rate: Rate | None = None
    rate_per_key: Rate | None = None
    rate_margin: int | None = None  #: in ms; None: see `MARGINS_PER_WINDOW`

    def margin_ms(self, rate: Rate | None) -> int:
        """Return how long a started task has to perform its rate-limited action.

        The task's rate limit window begins once this margin has elapsed or the task has finished.
        """
        if rate is None:
            return 0
        if self.rate_margin is not None:
            return self.rate_margin
        return max(MARGIN_MS, rate.window_ms // MARGINS_PER_WINDOW)


NO_LIMITS: Final = KeyLimits()

KEY_SETTINGS: Final = tuple(name.replace("_", "-") for name in KeyLimits.__struct_fields__)
"""Names of the limit settings in policies. As queue arguments, they have the prefix `x-`."""

KEY_NUMBERS: Final = {
    "running": (1, RUNNING_MAX),
    "running-per-key": (1, RUNNING_MAX),
    "rate-margin": (0, WINDOW_MS_MAX),
}
"""Inclusive bounds of each integer setting."""


def rate_of(value: object) -> Rate | str:
    """Parse a rate. Return an error message if the value is invalid."""
    hint = "must be a rate such as 50/s, 60/m, 1000/h or 1/5s"
    if type(value) is not int and type(value) is not str:
        return f"{hint}, not {describe_type(value)}"
    found = _RATE.fullmatch(str(value).strip())
    unit = None if found is None else _UNIT_NAMES.get(found[3] or "s")
    if found is None or unit is None:
        return f"{hint}, with whole numbers"
    rate = Rate(int(found[1]), int(found[2] or 1) * _UNITS_MS[unit])
    if not 1 <= rate.starts <= STARTS_MAX:
        return f"must allow 1 to {STARTS_MAX} starts, not {rate.starts}"
    if not 1 <= rate.window_ms <= WINDOW_MS_MAX:
        return "must have a period between 1 ms and 31 days"
    return rate


def _parse_limit(name: str, value: object) -> int | Rate | str:
    """Convert a setting to its `KeyLimits` value, or return an error message."""
    if name not in KEY_NUMBERS:
        return rate_of(value)
    least, most = KEY_NUMBERS[name]
    if type(value) is not int:
        unit = " of milliseconds" if name == "rate-margin" else ""
        return f"must be a whole number{unit}, not {describe_type(value)}"
    return value if least <= value <= most else f"must be between {least} and {most}, not {value}"


def extract_limits(table: Mapping[str, object] | None, prefix: str = "") -> dict[str, object]:
    """Return the concurrency and rate limit settings from a policy or from queue arguments.

    Pass the prefix `x-` for queue arguments. The names in the result have no prefix.
    """
    table = table or {}
    return {name: table[prefix + name] for name in KEY_SETTINGS if prefix + name in table}


def limits_error(table: Mapping[str, object] | None, prefix: str = "") -> str:
    """Return an error message for the first invalid limit in `table`, or "" if all are valid."""
    for name, value in extract_limits(table, prefix).items():
        if isinstance(fault := _parse_limit(name, value), str):
            return f"{'argument' if prefix else 'setting'} '{prefix}{name}' {fault}"
    return ""


def limits_of(
    arguments: Mapping[str, object] | None, policy: Mapping[str, object] | None = None
) -> KeyLimits | None:
    """Combine a queue's arguments and policy into its limits. Return None if none are set."""
    values: dict[str, Any] = {}
    for name, given in (*extract_limits(arguments, "x-").items(), *extract_limits(policy).items()):
        field, value = name.replace("-", "_"), _parse_limit(name, given)
        if isinstance(value, str):
            continue
        before = values.get(field)
        if before is None or (
            value.is_slower_than(before)
            if isinstance(value, Rate)
            else value < before and name != "rate-margin"
        ):
            values[field] = value
    return KeyLimits(**values) if values else None


def limits_as_settings(limits: KeyLimits | None) -> dict[str, int | str]:
    """Return the limits that are set, in the format of policy settings."""
    values = zip(KEY_SETTINGS, msgspec.structs.astuple(limits or NO_LIMITS), strict=True)
    return {
        name: str(value) if isinstance(value, Rate) else value
        for name, value in values
        if value is not None
    }
