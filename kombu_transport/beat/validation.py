"""Builds stored schedule entries from what applications and operators specify."""

import json
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from celery.schedules import crontab
from celery.schedules import schedule as interval
from kombu.exceptions import ChannelError
from kombu.utils import json as kombu_json

from broker.client.schedules import (
    ENTRY_BYTES_MAX,
    ENTRY_NAME_BYTES_MAX,
    OVERLAPS,
    Entry,
    encode_entry,
)
from broker.errors import ConfigError
from broker.wire.task_ends import NAME_MAX
from kombu_transport.beat.due import to_us
from kombu_transport.beat.spellings import canonical_cron, canonical_zone, join_cron
from kombu_transport.beat.timing import CRON_FIELDS, EVERY_MIN_S, next_time, zone_named
from kombu_transport.envelope import envelope_options, node_headers_error

PERIOD_MAX_S: Final = 10 * 366 * 86_400.0
YEAR_MAX: Final = 3000

_TEXT, _NUMBER, _SIGNATURES = (str,), (int, float), (dict, list, tuple)
OPTIONS: Final[Mapping[str, tuple[type, ...]]] = {
    **dict.fromkeys(("queue", "exchange", "routing_key", "serializer", "compression"), _TEXT),
    **dict.fromkeys(("countdown", "expires", "time_limit", "soft_time_limit"), _NUMBER),
    **dict.fromkeys(("link", "link_error"), _SIGNATURES),
    "shadow": _TEXT,
    "priority": (int,),
    "ignore_result": (bool,),
    "headers": (dict,),
}
"""The options of `apply_async` that an entry may have, with their types.

The others, such as `task_id` and `eta`, would be valid for only one run.
"""


def check_entry_name(name: object) -> str:
    """Return a valid entry name unchanged. Raises `ConfigError` otherwise."""
    if not isinstance(name, str):
        raise ConfigError(f"name is {name!r}; it must be a string")
    if not name.isprintable() or not 1 <= len(name.encode()) <= ENTRY_NAME_BYTES_MAX:
        raise ConfigError(
            f"name {name[:NAME_MAX]!r} must have 1 to {ENTRY_NAME_BYTES_MAX} bytes and only "
            "printable characters"
        )
    return name


def build_entry(
    schedule: object,
    task: object,
    args: object = (),
    kwargs: object = None,
    options: Mapping[str, object] | None = None,
    *,
    timezone: str = "UTC",
    spread: object = 0,
    overlap: object = "merge",
) -> Entry:
    """Validate the parts of an entry and return it. See `Schedules.set` for their meaning.

    Raises:
        ConfigError: A value is invalid. The message names it.
    """
    if not isinstance(task, str) or not task.isprintable() or not 1 <= len(task) <= NAME_MAX:
        raise ConfigError(f"task is {task!r}; it must be a task name of 1 to {NAME_MAX} characters")
    if not isinstance(args, list | tuple):
        raise ConfigError(f"args must be a list, not {type(args).__name__}")
    if not isinstance(kwargs, Mapping | None):
        raise ConfigError(f"kwargs must be a mapping, not {type(kwargs).__name__}")
    if not isinstance(overlap, str) or overlap not in OVERLAPS:
        raise ConfigError(f"overlap is {overlap!r}; it must be one of {', '.join(OVERLAPS)}")
    timezone = canonical_zone(timezone)
    zone = zone_named(timezone)
    entry = Entry(
        task=task,
        args=_as_json("args", args),
        kwargs=_as_json("kwargs", dict(kwargs or {})),
        options=_as_json("options", _checked_options(options or {})),
        timezone=timezone,
        spread=_seconds("spread", spread, 0.0),
        overlap=overlap,
        **_timing(schedule, zone),
    )
    next_time("", entry, datetime.now(UTC))  # raises if the cron expression is invalid
    if (size := len(encode_entry(entry))) > ENTRY_BYTES_MAX:
        raise ConfigError(
            f"the entry has {size:,} bytes, and the limit is {ENTRY_BYTES_MAX:,}: pass the task an "
            "ID instead of the data"
        )
    return entry


def _timing(schedule: Any, zone: Any) -> dict[str, Any]:
    """Return the `Entry` field that represents a schedule."""
    if isinstance(schedule, str):
        return {"cron": canonical_cron(schedule)}
    if isinstance(schedule, datetime):
        if not 1971 <= schedule.year <= YEAR_MAX:
            raise ConfigError(f"the time {schedule} is not between the years 1971 and {YEAR_MAX}")
        return {"at_us": to_us(schedule if schedule.tzinfo else schedule.replace(tzinfo=zone))}
    if isinstance(schedule, int | float | timedelta):
        return {"every": _seconds("the interval", schedule, EVERY_MIN_S)}
    if type(schedule) is crontab and schedule.nowfun is None:
        fields = (getattr(schedule, f"_orig_{name}") for name in CRON_FIELDS)
        return {"cron": canonical_cron(join_cron(fields))}
    if type(schedule) is interval and schedule.nowfun is None and not schedule.relative:
        return {"every": _seconds("the interval", schedule.run_every, EVERY_MIN_S)}
    raise ConfigError(
        f"schedule {schedule!r} cannot be stored: use a crontab, a cron expression, an interval or "
        "a datetime. Solar, relative and custom schedules, and those with nowfun, belong in "
        "beat_schedule"
    )


def _seconds(what: str, value: object, least: float) -> float:
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    is_number = isinstance(seconds, int | float) and not isinstance(seconds, bool)
    if isinstance(seconds, int | float) and is_number and least <= seconds <= PERIOD_MAX_S:
        return float(seconds)
    raise ConfigError(f"{what} is {value!r}; it must be from {least:g} seconds to 10 years")


def _checked_options(given: Mapping[str, object]) -> dict[str, Any]:
    options: dict[str, Any] = {name: value for name, value in given.items() if value is not None}
    for name, value in options.items():
        kinds = OPTIONS.get(name)
        if kinds is None:
            raise ConfigError(
                f"option {name!r} cannot be part of a schedule; the options are: "
                f"{', '.join(sorted(OPTIONS))}"
            )
        if kinds is _NUMBER:
            _seconds(f"option {name!r}", value, 0.0)
        elif not isinstance(value, kinds):
            wanted, actual = kinds[0].__name__, type(value).__name__
            raise ConfigError(f"option {name!r} must be of type {wanted}, not {actual}")
    headers = options.get("headers", {})
    if fault := node_headers_error(headers):
        raise ConfigError(fault)
    try:
        envelope_options({}, headers, 0)
    except ChannelError as error:
        raise ConfigError(str(error)) from None
    return options


def _as_json(what: str, value: object) -> Any:
    """Convert a value to plain JSON data, with Kombu's markers for dates, UUIDs and decimals."""
    try:
        text = kombu_json.dumps(value, allow_nan=False, ensure_ascii=False)
        return json.loads(text.encode())
    except (TypeError, ValueError, RecursionError) as error:
        raise ConfigError(f"{what} cannot be stored as JSON: {error}") from None


def from_json(value: Any) -> Any:
    """Restore the dates, UUIDs and decimals in an entry's arguments or options."""
    return kombu_json.loads(json.dumps(value)) if value else type(value)()
