"""Compares a standby's `beat_schedule` with the one that the active scheduler sends.

Two versions of one application differ during a rolling deploy, which only deserves a warning.
Another application with the same name would never have its entries sent, so it is rejected. Its
tasks give it away, because many applications have the same name, module and entry names.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set
from typing import Any
from zlib import crc32

from celery.schedules import crontab, solar
from celery.schedules import schedule as interval
from celery.utils.log import get_logger

from broker.client import Client
from broker.client.schedules import DOMAIN, Description, read_description
from broker.errors import ConfigError
from kombu_transport.beat.descriptions import describe_entries

logger = get_logger(__name__)


class ScheduleConflict(ConfigError):
    """The application has periodic tasks that would never be sent, so its scheduler must stop."""


def task_hashes(app: Any, entries: Iterable[Any]) -> tuple[int, ...]:
    """Return the sorted hashes of an application's registered and scheduled task names."""
    return tuple(sorted(_hashes([*app.tasks, *(entry.task for entry in entries)])))


def _hashes(tasks: Iterable[object]) -> set[int]:
    """Hash task names, except for those that every Celery application has."""
    return {
        crc32(name.encode(errors="replace"))
        for name in map(str, tasks)
        if not name.startswith("celery.")
    }


def _are_mostly_shared(own: Set[int], other: Set[int]) -> bool:
    return 2 * len(own & other) >= min(len(own), len(other))


def is_other_application(app: Any, entries: Iterable[Any], active: Description) -> bool:
    """Return whether the active scheduler has mostly other tasks, both scheduled and registered.

    The scheduled tasks alone would reject a deploy that replaces them, and the registered tasks
    alone would reject workers that import different modules.
    """
    own = list(entries)
    scheduled = _hashes(each.task for each in own)
    sent = _hashes(each.task for each in active.entries)
    if (
        active.task_hashes is None
        or not scheduled
        or (sent and _are_mostly_shared(scheduled, sent))
    ):
        return False
    return not _are_mostly_shared(set(task_hashes(app, own)), set(active.task_hashes))


class StandbyCheck:
    """Compares a standby's entries with those that the active scheduler has published."""

    def __init__(self, app: Any, application: str) -> None:
        self._app, self._application = app, application
        self._checked: tuple[int, set[str]] = (0, set())  #: the lock's token and our entries

    def check(self, client: Client, entries: Mapping[str, Any]) -> None:
        """Log each difference, and again only after an election or a change of entry names.

        Raises:
            ScheduleConflict: The active scheduler belongs to another application.
        """
        lock = client.locks.show(self._application, DOMAIN) if entries else None
        if lock is None or not lock.holders:
            return
        holder = lock.holders[0]
        if self._checked == (holder.token, set(entries)):
            return
        description = read_description(client, self._application)
        if description is None or description.token < holder.token:
            return  # not published yet
        if is_other_application(self._app, entries.values(), description):
            raise ScheduleConflict(
                f"the active scheduler named {self._application!r}, on {holder.note}, has other "
                "tasks, so it would never send this application's beat_schedule. Give each "
                "application its own name, as in raftmq_beat = {'name': 'billing'}. If it is the "
                "same application, stop that scheduler first"
            )
        self._checked = (holder.token, set(entries))
        active = {each.name: each for each in description.entries}
        for entry in entries.values():
            (own,) = describe_entries([entry], 0).entries
            other = active.get(own.name)
            # A custom schedule is described by its `repr`, which can differ between processes.
            is_comparable = type(entry.schedule) in (crontab, interval, solar)
            if other is None and not description.left_out:
                difference = "does not have it"
            elif other and (
                other.task != own.task or (is_comparable and other.schedule != own.schedule)
            ):
                difference = f"sends {other.task} {other.schedule} instead"
            else:
                continue
            logger.warning(
                "beat: entry %r is not sent as defined here, because the active scheduler on %s "
                "%s. Restart every scheduler with the same beat_schedule, or give them different "
                "names in raftmq_beat.",
                own.name,
                holder.note,
                difference,
            )
