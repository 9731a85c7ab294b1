"""Translates cron expressions, time zones and times, as users write them, into their stored form.

Schedulers of every version read stored expressions with Celery's parser, which ignores whatever
follows a range or the third letter of a name. Input is therefore checked against a strict grammar,
and only the forms that Celery rejects are rewritten. An expression that both accept has one
meaning, so moving it from `beat_schedule` or django-celery-beat never changes its times.
"""

import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from functools import cache, lru_cache
from typing import Final, NamedTuple
from zoneinfo import available_timezones

from broker.client.schedules import ENTRY_BYTES_MAX
from broker.errors import ConfigError
from broker.text.formatting import excerpt
from kombu_transport.beat.descriptions import DAYS, MONTHS
from kombu_transport.beat.timing import CRON_FIELDS, parse_cron, split_cron


class _Field(NamedTuple):
    label: str
    first: int
    last: int
    examples: str
    names: tuple[str, ...] = ()  #: indexed by value


_WEEKDAY: Final = _Field("day of week", 0, 7, "'1', 'sat,sun' or 'mon-fri'", DAYS)
_FIELDS: Final = (
    _Field("minute", 0, 59, "'5', '0,30', '10-20' or '*/15'"),
    _Field("hour", 0, 23, "'8', '8,20', '9-17' or '*/6'"),
    _Field("day of month", 1, 31, "'1', '1,15', '1-7' or '*/2'"),
    _Field("month", 1, 12, "'1', 'jan,jul', 'apr-sep' or 'jan-dec/3'", MONTHS),
    _WEEKDAY,
)
_ALIASES: Final = {"@midnight": "@daily", "@annually": "@yearly"}
_PART: Final = re.compile(r"(?:\*|(\w{1,10})(?:-(\w{1,10}))?)(?:/(\d{1,10}))?", re.ASCII)
_TIME_START: Final = re.compile(r"\d{4}-?\d\d-?\d\d($|[T ]\d\d:?\d\d)")


def join_cron(fields: Iterable[str | int | Iterable[int]]) -> str:
    """Return the expression for the five fields of a `crontab`, in cron's order."""
    texts = (
        " ".join(str(each).split())
        if isinstance(each, str | int)
        else ",".join(map(str, sorted(each)))
        for each in fields
    )
    # A space between two values stays, so that "1 2" is rejected instead of becoming 12.
    return " ".join(re.sub(r" ?([-,/]) ?", r"\1", text) for text in texts)


@lru_cache(maxsize=4096)
def canonical_cron(expression: str) -> str:
    """Return a cron expression in its stored form. Raises `ConfigError` if it is invalid."""
    if len(expression) > ENTRY_BYTES_MAX:
        raise ConfigError(f"cron: the expression has more than {ENTRY_BYTES_MAX:,} characters")
    if not (text := expression.strip()):
        raise ConfigError("cron: the expression is empty")
    if text.startswith("@"):
        text = _ALIASES.get(text.lower(), text.lower())
    fields = zip(split_cron(text), _FIELDS, strict=True)
    try:
        rewritten = " ".join(
            ",".join(_canonical_part(part, field) for part in parts.split(","))
            for parts, field in fields
        )
    except ValueError as error:
        raise ConfigError(f"cron: {excerpt(text)!r} is invalid: {error}") from None
    return text if text.startswith("@") else rewritten


def upgraded_cron(expression: str) -> str:
    """Replace the fields that only earlier versions accepted with the values that they stood for.

    Any other expression is returned unchanged, even if it is invalid.
    """
    if len(expression) > ENTRY_BYTES_MAX:
        return expression
    try:
        parsed, texts = parse_cron(expression, "UTC"), split_cron(expression)
    except ConfigError:
        return expression
    fields: list[str | set[int]] = list(texts)
    for at, field in enumerate(_FIELDS):
        try:
            for part in texts[at].split(","):
                _canonical_part(part, field)
        except ValueError:
            fields[at] = getattr(parsed, CRON_FIELDS[at])
    return expression if fields == texts else join_cron(fields)


def _canonical_part(part: str, field: _Field) -> str:
    """Check and rewrite one item of a field's comma-separated list."""
    found = _PART.fullmatch(part)
    if found is None:
        raise _unsupported(part, field)
    start, end, step = found.groups()
    cycle = len(DAYS) if field is _WEEKDAY else field.last - field.first + 1
    if not 1 <= int(step or 1) <= cycle:  # */90 would run every 60 minutes
        raise ValueError(
            f"a step in the {field.label} must be from 1 to {cycle}; for a longer period, use an "
            "interval"
        )
    if start is None:
        return part
    low, high = _value(start, field), _value(end or start, field)
    if step and not end:
        # mon/2 may mean every other Monday, and Celery reads jan/3 as January.
        if field is _WEEKDAY or not start.isdigit():
            raise _unsupported(part, field)
        return f"{low}-{field.last}/{step}"
    if field is _WEEKDAY and field.last in (low, high):  # Celery has only 0 for Sunday
        days = range(low if low <= high else 0, high + 1, int(step or 1))
        return ",".join(map(str, sorted({day % cycle for day in days})))
    return part


def _value(word: str, field: _Field) -> int:
    if word.isdigit():
        if not field.first <= int(word) <= field.last:
            raise ValueError(f"the {field.label} must be from {field.first} to {field.last}")
        return int(word)
    stem = word.capitalize().removesuffix("s")  # as in "weds" and "mondays"
    for number, name in enumerate(field.names):
        if len(stem) >= 3 and name.startswith(stem):
            return number
    raise _unsupported(word, field)


def _unsupported(text: str, field: _Field) -> ValueError:
    return ValueError(
        f"{excerpt(text)!r} is not supported as the {field.label}; use a form such as "
        f"{field.examples}"
    )


def canonical_zone(name: str) -> str:
    """Correct the case of UTC or of a name such as Europe/Berlin. Other names are unchanged."""
    return "UTC" if name.lower() == "utc" else _regional_zones().get(name.lower(), name)


@cache
def _regional_zones() -> dict[str, str]:
    return {name.lower(): name for name in available_timezones() if "/" in name}


def parse_datetime(text: str) -> datetime:
    """Parse an ISO 8601 time, which is naive unless it has an offset, or raise `ConfigError`.

    `datetime.fromisoformat` alone reads 2030-01-31+02:00 as 02:00, and 08-15 as 08:00-15:00.
    """
    time = re.sub(r"(?<=[T ])(?=\d:)", "0", re.sub(" ?UTC$", "Z", text.strip().upper()))
    if _TIME_START.match(time):
        with suppress(ValueError):
            return datetime.fromisoformat(time)
    raise ConfigError(f"at: {excerpt(text)!r} is not a time such as 2030-01-31T08:00")
