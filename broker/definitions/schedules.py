"""Converts between stored schedule entries and the `schedules` section of a definitions file."""

from datetime import UTC, datetime, timedelta
from typing import Any, Final

import msgspec
from msgspec.structs import astuple, replace

from broker.errors import ConfigError
lazy from broker.client.schedules import Entry
lazy from kombu_transport.beat.validation import build_entry, check_entry_name

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_SHARED_FIELDS: Final = (
    *("task", "args", "kwargs", "options", "cron", "every"),
    *("timezone", "spread", "overlap", "paused"),
)


class ScheduleDefinition(
    msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True
):
    """A stored schedule entry in a definitions file. See `Entry` for the fields."""

    vhost: str
    application: str
    name: str
    task: str
    cron: str = ""
    every: float = 0.0
    at: datetime | None = None
    timezone: str = "UTC"
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    options: dict[str, Any] = {}
    spread: float = 0.0
    overlap: str = "merge"
    paused: bool = False

    def has_settings_of(self, other: ScheduleDefinition) -> bool:
        """Compare everything except the pause. The arguments 1, 1.0 and true all differ."""
        # Tuples are encoded, because `omit_defaults` compares strings and floats by identity.
        own = msgspec.json.encode(astuple(replace(self, paused=other.paused)), order="sorted")
        return own == msgspec.json.encode(astuple(other), order="sorted")


def definition_of(vhost: str, application: str, name: str, entry: Entry) -> ScheduleDefinition:
    """Return the definition of a stored entry, which omits its progress."""
    at = _EPOCH + timedelta(microseconds=entry.at_us) if entry.at_us else None
    shared = {field: getattr(entry, field) for field in _SHARED_FIELDS}
    return ScheduleDefinition(vhost, application, name, at=at, **shared)


def entry_of(definition: ScheduleDefinition) -> Entry:
    """Validate a definition and return its entry. Raises `ConfigError` if it is invalid."""
    check_entry_name(definition.name)
    if not definition.application or not definition.application.isprintable():
        raise ConfigError("application must be the name of a Celery application")
    schedules = [each for each in (definition.cron, definition.every, definition.at) if each]
    if len(schedules) != 1:
        raise ConfigError("exactly one of cron, every and at is required")
    entry = build_entry(
        schedules[0],
        definition.task,
        definition.args,
        definition.kwargs,
        definition.options,
        timezone=definition.timezone,
        spread=definition.spread,
        overlap=definition.overlap,
    )
    return replace(entry, paused=definition.paused)
