"""Compares a standby's `beat_schedule` with the one that the active scheduler sends.

A standby's own entries are never sent, so it is rejected if they differ. Another application is
rejected immediately. Its tasks give it away, because many applications have the same name, module
and entry names. Two versions in a rolling deploy look like two deployments of the same code, except
that their difference ends, so it is tolerated for `OVERLAP_S`.

Sending the standby's entries as well would repeat the runs of an entry that a deploy renames.
"""

import json
import time
from collections.abc import Iterable, Mapping, Set
from typing import Any, Final
from zlib import crc32

from celery.schedules import crontab, solar
from celery.schedules import schedule as interval
from celery.utils.log import get_logger

from broker.client import Client
from broker.client.schedules import DOMAIN, Description, read_description
from broker.errors import ConfigError
from kombu_transport.beat.descriptions import describe_entries
from kombu_transport.beat.options import BeatOptions

logger = get_logger(__name__)

OVERLAP_S: Final = 3600.0
"""Time for which a standby's entries may differ from those of one active scheduler."""
_REJECTED_KEY: Final = "celery-beat:rejected:"
"""Prefix of the key that records a rejection for `OVERLAP_S`."""
_ADVICE: Final = (
    "Give each application its own name, as in raftmq_beat = {'name': 'billing'}. If it is the "
    "same application, stop the outdated scheduler"
)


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


def call_hash(entry: Any) -> int:
    """Hash an entry's arguments and options, except for values that may differ by process."""
    try:
        call = [entry.args or (), entry.kwargs, entry.options]
        return crc32(json.dumps(call, sort_keys=True, default=lambda _: None).encode())
    except TypeError, ValueError, RecursionError:  # such as keys of different types
        return 0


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


def find_differences(entries: Iterable[Any], active: Description) -> list[str]:
    """Describe each entry that the active scheduler does not send as it is defined here."""
    described = {each.name: each for each in active.entries}
    calls = dict(zip(described, active.call_hashes, strict=False))
    differences = []
    for entry in entries:
        (own,) = describe_entries([entry], 0).entries
        # A custom schedule is described by its `repr`, which can differ between processes.
        is_comparable = type(entry.schedule) in (crontab, interval, solar)
        if (other := described.get(own.name)) is None:
            if not active.left_out:
                differences.append(f"does not have {own.name!r}")
        elif other.task != own.task or (is_comparable and other.schedule != own.schedule):
            differences.append(f"sends {own.name!r} as {other.task} {other.schedule}")
        elif own.name in calls and calls[own.name] != call_hash(entry):
            differences.append(f"sends {own.name!r} with other arguments or options")
    return differences


class StandbyCheck:
    """Compares a standby's entries with those that the active scheduler has published."""

    def __init__(self, app: Any, options: BeatOptions) -> None:
        self._app, self._options = app, options
        self._checked: tuple[int, set[str]] = (0, set())  #: the lock's token and our entries
        self._deadline: float | None = None  #: when the current differences become a conflict

    def check(self, client: Client, entries: Mapping[str, Any]) -> None:
        """Compare the entries after an election, a change of their names, or the deadline.

        Raises:
            ScheduleConflict: The active scheduler belongs to another application, or its entries
                have differed for too long.
        """
        name = self._options.name
        lock = client.locks.show(name, DOMAIN) if entries else None
        if lock is None or not lock.holders:
            return
        holder, now = lock.holders[0], time.monotonic()
        if holder.token != self._checked[0]:
            self._deadline = None
        is_overdue = self._deadline is not None and now >= self._deadline
        if self._checked == (holder.token, set(entries)) and not is_overdue:
            return
        description = read_description(client, name)
        if description is None or description.token < holder.token:
            return  # not published yet
        active = f"the active scheduler named {name!r}, on {holder.note},"
        if is_other_application(self._app, entries.values(), description):
            raise ScheduleConflict(
                f"{active} has other tasks, so it would never send this application's "
                f"beat_schedule. {_ADVICE}"
            )
        if not (differences := find_differences(entries.values(), description)):
            self._deadline = None
        elif self._is_rejected(client, (name, holder.token, sorted(differences)), is_overdue):
            raise ScheduleConflict(
                f"{active} {differences[0]}. The schedules have differed for longer than a deploy "
                f"may take, so this beat_schedule would never be sent. {_ADVICE}"
            )
        else:
            if self._deadline is None or is_overdue:
                self._deadline = now + OVERLAP_S
            for difference in differences:
                logger.warning(
                    "beat: %s %s. That is expected during a deploy; if it lasts %d more minutes, "
                    "this scheduler exits.",
                    active,
                    difference,
                    round((self._deadline - now) / 60),
                )
        self._checked = (holder.token, set(entries))

    def _is_rejected(self, client: Client, conflict: object, is_overdue: bool) -> bool:
        """Return whether to exit, and record the decision for other processes.

        A restarted `celery beat` exits again immediately, or its supervisor would hide the error.
        Of the workers, only one exits per `OVERLAP_S`, so that a slow deploy keeps its capacity.
        """
        key, results = f"{_REJECTED_KEY}{crc32(ascii(conflict).encode())}", client.results
        if self._options.in_workers:
            return is_overdue and results.put(key, b"", ttl=OVERLAP_S, final=True)
        if not is_overdue and results.get(key) is None:
            return False
        return results.put(key, b"", ttl=OVERLAP_S, unless_final=False)
