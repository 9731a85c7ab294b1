"""Beat scheduler options, read from the `app.conf.raftmq_beat` dictionary."""

from collections.abc import Mapping
from typing import Any

import msgspec

from broker.errors import ConfigError
from kombu_transport.config.options import parse_struct

SETTING = "raftmq_beat"


class BeatOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options of the beat scheduler. Durations are in seconds."""

    name: str = ""
    """Election name, by default the application's name. Schedulers with the same name and virtual
    host elect one active scheduler, which resumes where its predecessor stopped.
    """

    ttl: float = 10.0
    """Time after which an unresponsive active scheduler is replaced."""

    catch_up: float = 60.0
    """Catch-up window. After a period with no active scheduler, tasks that were due within this
    window are still sent.
    """

    in_workers: bool = False
    """Whether every worker runs a scheduler, so that no `celery beat` process is needed."""


def beat_options(app: Any) -> BeatOptions:
    """Return the application's beat options. Raises `ConfigError` if one is unknown or invalid."""
    given = app.conf.get(SETTING) or {}
    if not isinstance(given, Mapping):
        raise ConfigError(f"{SETTING} is {given!r}; it must be a dictionary of options")
    known = [field.name for field in msgspec.structs.fields(BeatOptions)]
    for key in given:
        if key not in known:
            raise ConfigError(
                f"{SETTING} has no option {key!r}; the options are: {', '.join(known)}"
            )
    try:
        options = parse_struct(given, BeatOptions)
    except ConfigError as error:
        raise ConfigError(f"{SETTING}: {error}") from None
    if options.name:
        return options
    return msgspec.structs.replace(options, name=str(app.main or "celery"))
