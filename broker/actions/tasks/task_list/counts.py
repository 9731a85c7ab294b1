"""Counts the tasks in each state of the task list, within a time limit.

Queue lengths and task statistics give most counts directly. The rest need a scan, and are reported
as bounds if it does not finish in time.
"""

from __future__ import annotations

import time
from collections import Counter
from functools import cache
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from broker.actions.tasks.task_list import views
from broker.actions.tasks.task_list.live import LiveTasks
from broker.actions.tasks.task_list.run_totals import run_totals
from broker.actions.tasks.task_list.views import TaskListCounts
from broker.actions.times import now_ms
from broker.wire.live_tasks import LiveFilter, ScannedTasks, Stage
from broker.wire.task_ends import FAILED, EndState
from broker.wire.tasks import COARSE_MS, SPANS_MS, TaskFilter, matches_task_name

if TYPE_CHECKING:
    from broker.client import Client

RUNS_MAX: Final = 500
"""Maximum number of finished runs that are counted by searching the history."""
_ENDS: Final = {views.FAILED: FAILED, views.SUCCEEDED: (EndState.SUCCESS,)}


class TaskCounter:
    """Collects the counts of one request."""

    def __init__(self, client: Client, within_s: float, statistics_s: float) -> None:
        """Start counting.

        Each of the up to four scans may take `within_s` seconds, and reading the statistics
        `statistics_s`.
        """
        self._client, self._within_s, self._statistics_s = client, within_s, statistics_s
        self._counts: Counter[str] = Counter()
        self._at_least: set[str] = set()
        self._at_most: set[str] = set()

    def result(self) -> TaskListCounts:
        return TaskListCounts(
            **{state: self._counts[state] for state in views.COUNTED_STATES},
            at_least=[state for state in views.COUNTED_STATES if state in self._at_least],
            at_most=[state for state in views.COUNTED_STATES if state in self._at_most],
        )

    def count_live(self, live: LiveTasks) -> None:
        """Count the running, queued, scheduled and retrying tasks."""
        counts, wanted = self._counts, live.wanted
        counts.update(task.state for task in live.on_workers.tasks)
        if not live.on_workers.is_complete:
            self._at_least |= {views.RUNNING, views.QUEUED}
        if live.worker:
            return
        waiting = self._scan(Stage.WAITING, wanted)
        counts[views.QUEUED] += waiting.matched
        if waiting.next is not None:
            self._at_least.add(views.QUEUED)
        # If the filter excludes no single message, every one that is not a retry is scheduled.
        has_all = wanted == LiveFilter(queue=wanted.queue)
        delayed = self._scan(Stage.DELAYED, replace(wanted, is_retry=True) if has_all else wanted)
        total = max(delayed.matched, delayed.candidates if has_all else 0)
        counts[views.RETRYING] += delayed.retries
        counts[views.SCHEDULED] += total - delayed.retries
        if delayed.next is not None:
            self._at_least.add(views.RETRYING)
            (self._at_most if has_all else self._at_least).add(views.SCHEDULED)

    def _scan(self, stage: Stage, wanted: LiveFilter) -> ScannedTasks:
        ends = time.monotonic() + self._within_s
        total = self._client.tasks.scan(stage, wanted, limit=0)
        while total.next is not None and time.monotonic() < ends:
            step = self._client.tasks.scan(stage, wanted, after=total.next, limit=0)
            total.next = step.next
            total.matched += step.matched
            total.retries += step.retries
        return total

    def count_finished(self, wanted: TaskFilter, exact_task: str = "") -> None:
        """Count the failed and succeeded runs. The filter's `states` are ignored."""
        period = TaskFilter(since_ms=wanted.since_ms, until_ms=wanted.until_ms, task=wanted.task)
        if replace(wanted, states=()) == period:
            self._read_statistics(period, exact_task)
            return
        since_ms = max(wanted.since_ms, now_ms() - SPANS_MS[COARSE_MS])
        for state, ends in _ENDS.items():
            page = self._client.tasks.history(
                replace(wanted, states=ends, since_ms=since_ms),
                limit=RUNS_MAX,
                within=self._within_s,
            )
            self._counts[state] = sum(exact_task in ("", run.task) for run in page.runs)
            if page.next is not None:
                self._at_least.add(state)

    def _read_statistics(self, wanted: TaskFilter, exact_task: str) -> None:
        @cache
        def selects(name: str) -> bool:
            return exact_task in ("", name) and matches_task_name(name, wanted.task or "*")

        totals = run_totals(
            self._client,
            (wanted.since_ms, wanted.until_ms),
            selects if exact_task or wanted.task else None,
            self._statistics_s,
        )
        self._counts.update({views.FAILED: totals.failed, views.SUCCEEDED: totals.succeeded})
        if not totals.is_complete:
            self._at_least.update(_ENDS)
