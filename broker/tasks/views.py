"""Handlers for task queries that need no search: statistics, workers, deploys and sizes."""

from __future__ import annotations

from typing import Final

import msgspec

from broker.cluster.cluster import Cluster
from broker.sessions.queries import View
from broker.tasks.machine import TaskMachine
from broker.tasks.maintenance import page_for
from broker.tasks.search import NEWEST
from broker.tasks.statistics import encode_counts_by_vhost
from broker.wire import tasks as wire
from broker.wire.features import Release
from broker.wire.task_counts import decode_pages

PAGES_MAX: Final = 24
"""Maximum number of statistics pages read per step."""
TASKS_SHOWN_MAX: Final = 2000
"""Maximum number of tasks in a shard's list of lost workers. Recent workers take precedence."""


class VhostQuestion(msgspec.Struct, frozen=True, array_like=True):
    """A query for a shard's data about one virtual host."""

    vhost: str


class NumbersQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The per-shard query for `CountTasks`."""

    vhost: str
    step_ms: int
    since_ms: int
    before_ms: int  #: only pages that start earlier; `NEWEST` also includes in-memory slices


class TaskViews:
    """Answers per-shard queries for statistics, workers, deploys and history size."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def numbers(self, view: View, question: NumbersQuestion) -> tuple[list[bytes], int]:
        """Return pages of task statistics, and the `before_ms` cursor for the next query.

        The cursor is 0 if there are no more pages.
        """
        numbers, vhost = view.machine[TaskMachine].numbers, question.vhost
        slices = numbers.of_step(question.step_ms)
        since_ms = max(question.since_ms, slices.oldest_kept_ms(self._cluster.unix_ms))
        found = []
        if question.before_ms == NEWEST:
            # The open 10-second slice belongs to the open 5-minute slice.
            opened = [numbers.fine] if slices is numbers.fine else [slices, numbers.fine]
            here = [
                *slices.closed,
                *((slices.start_ms, encode_counts_by_vhost(each.open)) for each in opened),
            ]
            found.append(page_for(vhost, [each for each in here if each[0] >= since_ms]))
        wanted = [
            page
            for page in reversed(slices.pages)
            if page.first_ms < question.before_ms and page.last_ms >= since_ms
        ]
        shard = self._cluster.shards[view.shard]
        read = (
            decode_pages(shard.read_value_command(page.id, cache=False).value)
            for page in wanted[:PAGES_MAX]
        )
        found += [pages[vhost] for pages in read if vhost in pages]
        return found, wanted[PAGES_MAX - 1].first_ms if len(wanted) > PAGES_MAX else 0

    def workers(self, view: View, question: VhostQuestion) -> list[wire.GoneWorker]:
        """Return the workers that disconnected in the last 24 hours."""
        gone = view.machine[TaskMachine].workers.since(self._cluster.unix_ms - wire.DAY_MS)
        shown, room = [], TASKS_SHOWN_MAX
        for each in reversed(gone):
            if each.vhost == question.vhost:
                tasks, back = each.tasks[:room], each.went_back[:room]
                shown.append(msgspec.structs.replace(each, tasks=tasks, went_back=back))
                room = max(0, room - len(tasks) - len(back))
        return shown

    def deploys(self, view: View, question: VhostQuestion) -> list[wire.Deploy]:
        """Return the virtual host's deploy markers, newest first."""
        deploys = view.machine[TaskMachine].deploys
        return [each for each in reversed(deploys) if each.vhost == question.vhost]

    def size(self, view: View, question: VhostQuestion) -> wire.HistorySize:
        """Return the size of a shard's history, summed over all virtual hosts.

        The retention limits in the result are meaningful only for shard 0, which stores them.
        """
        machine = view.machine[TaskMachine]
        history, limits = machine.history, machine.limits
        # After an upgrade, the first `HistoryCheck` records what was deleted before it.
        is_known = view.machine.features >= Release.V0_4 and bool(
            history.checked or history.deleted_ms or not (history.bytes_before and history.ids)
        )
        deleted_ms, thinned_ms = history.deleted_ms, max(history.deleted_ms, history.thinned_ms)
        return wire.HistorySize(
            runs_since_ms=(thinned_ms and thinned_ms + 1) if is_known else None,
            failures_since_ms=(deleted_ms and deleted_ms + 1) if is_known else None,
            keep_ms=limits.keep_ms,
            bytes_max=limits.bytes_max,
            tasks=history.run_count,
            bytes=history.bytes_since(0) + history.open_bytes,
            oldest_ms=history.since_ms,
            erasures_pending=sum(each.vhost == question.vhost for each in machine.erasures.pending),
        )
