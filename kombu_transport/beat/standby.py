"""Warns about `beat_schedule` entries that a standby has and the active scheduler does not send."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from celery.schedules import crontab, solar
from celery.schedules import schedule as interval
from celery.utils.log import get_logger

from broker.client import Client
from broker.client.schedules import DOMAIN, read_description
from kombu_transport.beat.descriptions import describe_entries

logger = get_logger(__name__)


class StandbyCheck:
    """Compares a standby's entries with those that the active scheduler has published."""

    def __init__(self, application: str) -> None:
        self._application = application
        self._checked: tuple[int, set[str]] = (0, set())  #: the lock's token and our entries

    def warn(self, client: Client, entries: Mapping[str, Any]) -> None:
        """Log each difference, and again only after an election or a change of entry names."""
        lock = client.locks.show(self._application, DOMAIN) if entries else None
        if lock is None or not lock.holders:
            return
        holder = lock.holders[0]
        if self._checked == (holder.token, set(entries)):
            return
        description = read_description(client, self._application)
        if description is None or description.token < holder.token:
            return  # not published yet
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
                "%s. Give all schedulers the same beat_schedule, or give different applications "
                "their own name in raftmq_beat.",
                own.name,
                holder.note,
                difference,
            )
