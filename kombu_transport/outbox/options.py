"""Outbox options, read from the `app.conf.raftmq_outbox` dictionary."""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from broker.config import Config
from broker.errors import ConfigError
from kombu_transport.outbox.rows import APPLICATION_CHARS_MAX

SETTING: Final = "raftmq_outbox"


class OutboxOptions(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options of the outbox."""

    databases: list[Any] | None = None
    """The databases that workers sweep: Django aliases, and SQLAlchemy engines or URLs.

    They are listed instead of being discovered, because sweeping a read replica would resend rows.
    The default is Django's "default" database.
    """
    body_bytes_max: int = Config().body_bytes_max
    """The cluster's limit, repeated here so that it can be checked without a connection."""
    header_bytes_max: int = Config().header_bytes_max


def outbox_options(app: Any) -> OutboxOptions:
    """Return an application's outbox options. Raises `ConfigError` if one is invalid."""
    given = app.conf.get(SETTING) or {}
    try:
        return msgspec.convert(dict(given) if isinstance(given, Mapping) else given, OutboxOptions)
    except msgspec.ValidationError as error:
        known = ", ".join(OutboxOptions.__struct_fields__)
        raise ConfigError(f"{SETTING} is invalid: {error}; the options are: {known}") from None


def is_django_alias(database: object) -> bool:
    return isinstance(database, str) and "://" not in database


def application_name(app: Any) -> str:
    """Return the name that tells an application's rows apart from others in the same table."""
    return str(app.main or "celery")[:APPLICATION_CHARS_MAX]
