"""What the schedulers of `celery beat -S raftmq` keep in the result store, as JSON.

    celery-beat-<name>-<entry>   `Record`: what was sent last for an entry, and what is next
    celery-beat:entries:<name>   `Description` of an application's entries
    celery-beat:name:<number>    the name of an application
    celery-beat:names            a counter: the last such number

The store cannot list its keys, so each application takes a number. The active scheduler holds the
lock `<name>` in the domain `celery-beat`.
"""

from __future__ import annotations

from typing import Final

import msgspec

from broker.client.results import Results
from broker.client.session.checks import KEY_BYTES_MAX, bounded

DOMAIN: Final = "celery-beat"
NAMES_KEY: Final = "celery-beat:names"
NAMES_MAX: Final = 1000
"""Only the last so many numbers are read."""
DESCRIBED_S: Final = 30 * 86_400.0
"""An application without a scheduler is forgotten after this time."""
ENTRIES_MAX: Final = 2000
"""Entries of one application that are described."""
DATABASE_IGNORED: Final = (
    "does not send the periodic tasks that django-celery-beat stores in the database. Move them to "
    "beat_schedule, or use django-celery-beat's DatabaseScheduler instead."
)
"""The warning for a project with django-celery-beat. Its subject is the scheduler."""


class Record(msgspec.Struct, frozen=True, omit_defaults=True):
    """The record of one entry. Before the first task, `due_us` is the time when the entry was first
    seen. Schedulers of earlier versions write only the first two fields."""

    due_us: int
    count: int = 0
    next_us: int = 0  #: the due time after that; 0: not known
    task_id: str = ""  #: of the last task
    sent_us: int = 0  #: when that was sent
    fault: str = ""  #: why no task was sent for the last due time


class DescribedEntry(msgspec.Struct, frozen=True, omit_defaults=True):
    """An entry of a schedule, for people."""

    name: str
    task: str
    schedule: str  #: in words
    every_us: int = 0  #: of a plain interval


class Description(msgspec.Struct, frozen=True):
    """The schedule of an application, as its active scheduler has it."""

    token: int  #: of that scheduler's lock
    entries: list[DescribedEntry]
    left_out: int = 0
    ignores_database: bool = False  #: the application has django-celery-beat installed


def record_key(name: str, entry: str) -> str:
    return bounded(f"celery-beat-{name}-{entry}", KEY_BYTES_MAX)


def description_key(name: str) -> str:
    return bounded(f"celery-beat:entries:{name}", KEY_BYTES_MAX)


def _name_key(number: int) -> str:
    return f"celery-beat:name:{number}"


def described_names(results: Results) -> dict[str, int]:
    """Return the applications that have described their schedules, with their numbers."""
    counter = results.get(NAMES_KEY) or b""
    last = int(counter) if counter.isdigit() and len(counter) < 19 else 0
    numbers = range(max(1, last - NAMES_MAX + 1), last + 1)
    names = zip(results.get_many(map(_name_key, numbers)), numbers, strict=True)
    return {name.decode(errors="replace"): number for name, number in names if name is not None}


def describe(results: Results, name: str, description: Description) -> None:
    """Store the description of an application's schedule, or renew it."""
    data = msgspec.json.encode(description)
    results.put(description_key(name), data, ttl=DESCRIBED_S, unless_final=False)
    number = described_names(results).get(name)
    last = results.increment(NAMES_KEY, int(number is None), ttl=DESCRIBED_S)
    results.put(_name_key(number or last), name.encode(), ttl=DESCRIBED_S, unless_final=False)
