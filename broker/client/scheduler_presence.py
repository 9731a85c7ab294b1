"""The records by which beat schedulers of any kind show that they are running.

    celery-beat:presence:<name>   `Presence` of the application's last scheduler
    celery-beat:recent:<name>     exists for `ABSENT_S` after each report
    celery-beat:presences         the counter of a `NameRegistry`

The cluster expires the second key, so a wrong clock on a scheduler's machine causes no warning. The
names have their own registry, because commands take those in `schedules.py` to have entries.
"""

from typing import Final

import msgspec

from broker.client.results import Results
from broker.client.schedules import DESCRIPTION_TTL_S, NameRegistry
from broker.client.session.checks import KEY_BYTES_MAX, decode_or_none, truncate_with_hash

ABSENT_S: Final = 300.0
"""Time without a report from any of an application's schedulers that causes a warning."""

_NAMES: Final = NameRegistry("celery-beat:presences", "celery-beat:presence-name:")


class Presence(msgspec.Struct, frozen=True, omit_defaults=True):
    """The last report of any scheduler of an application."""

    at_ms: int  #: by the scheduler's clock, and so only for display
    process: str  #: host name and process ID
    other: str = ""  #: name of the scheduler's class, unless it is RaftMQ's
    is_recent: bool = False  #: it is at most `ABSENT_S` old; set by `read_presences`

    @property
    def label(self) -> str:
        return self.other or "RaftMQScheduler"


def _key(kind: str, name: str) -> str:
    return truncate_with_hash(f"celery-beat:{kind}:{name}", KEY_BYTES_MAX)


def record_presence(results: Results, name: str, presence: Presence) -> None:
    """Record that a scheduler is running. No prefix of these writes causes a warning."""
    results.put(_key("recent", name), b"1", ttl=ABSENT_S, unless_final=False)
    data = msgspec.json.encode(presence)
    results.put(_key("presence", name), data, ttl=DESCRIPTION_TTL_S, unless_final=False)
    _NAMES.add(results, name)


def read_presences(results: Results) -> dict[str, Presence]:
    """Return the last report for each application."""
    names = list(_NAMES.read(results))
    values = results.get_many(_key(kind, name) for name in names for kind in ("presence", "recent"))
    return {
        name: msgspec.structs.replace(presence, is_recent=recent is not None)
        for name, value, recent in zip(names, values[::2], values[1::2], strict=True)
        if (presence := decode_or_none(value, Presence))
    }


def forget_presence(results: Results, name: str) -> None:
    """Delete an application's record. A scheduler that is still running writes it again."""
    results.delete(_key("presence", name))
    _NAMES.remove(results, name)
