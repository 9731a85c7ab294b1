"""The options of the scheduler for `celery beat`: a dict in `app.conf.raftmq_beat`."""

from __future__ import annotations

from typing import Any

import msgspec

from broker.errors import ConfigError
from kombu_transport.options import parsed

SETTING = "raftmq_beat"


class BeatOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options. Durations are in seconds."""

    name: str = ""
    """Schedulers with the same name in one virtual host elect one of them, which continues the work
    of the last one. The default is the name of the application."""

    ttl: float = 10.0
    """The active scheduler is replaced if it does not answer for this long."""

    catch_up: float = 60.0
    """After a time without an active scheduler, tasks that were due in the last `catch_up` seconds
    are sent."""


def beat_options(app: Any) -> BeatOptions:
    """Return the options of an application. Raise `ConfigError` for an unknown option or a value of
    a wrong type."""
    given = app.conf.get(SETTING) or {}
    known = [field.name for field in msgspec.structs.fields(BeatOptions)]
    for key in given:
        if key not in known:
            raise ConfigError(
                f"{SETTING} has no option {key!r}; the options are: {', '.join(known)}"
            )
    options = parsed(given, BeatOptions)
    if options.name:
        return options
    return msgspec.structs.replace(options, name=str(app.main or "celery"))
