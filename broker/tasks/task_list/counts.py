"""Counts the tasks in each state of the task list, within a time limit.

Queue lengths and task statistics give most counts directly. The rest need a scan, and are reported
as bounds if it does not finish in time.
"""

import time
from collections import Counter
from functools import cache
from typing import Final

from msgspec.structs import replace

from broker.system.clock import now_ms
from broker.tasks.task_list import views
from broker.tasks.task_list.live import LiveTasks
from broker.tasks.task_list.run_totals import run_totals
from broker.tasks.task_list.time_limits import EXACT_MAX, time_limit_s
from broker.tasks.task_list.views import TaskListCounts
from broker.wire.live_tasks import LiveFilter, ScannedTasks, Stage
from broker.wire.task_ends import FAILED, EndState
from broker.wire.tasks import COARSE_MS, SPANS_MS, TaskFilter, matches_task_name
lazy from broker.client import Client

RUNS_MAX: Final = 500
"""Maximum number of finished runs that are counted by searching a long history."""
_ENDS: Final = {views.FAILED: FAILED, views.SUCCEEDED: (EndState.SUCCESS,)}


class TaskCounter:
    """Collects the counts of one request."""

    def __init__(self, client: Client, within_s: float, statistics_s: float) -> None:
        """Start counting.

        Each of the up to four scans may take `within_s` seconds (see `time_limit_s`), and reading
        the statistics `statistics_s`.
        """
        self._client, self._within_s, self._statistics_s = client, within_s, statistics_s
        self._counts: Counter[str] = Counter()
        self._at_least: set[str] = set()
        self._at_most: set[str] = set()
        self._last_week_only = False

    def result(self) -> TaskListCounts:
        return TaskListCounts(
            **{state: self._counts[state] for state in views.COUNTED_STATES},
            at_least=[state for state in views.COUNTED_STATES if state in self._at_least],
            at_most=[state for state in views.COUNTED_STATES if state in self._at_most],
            last_week_only=self._last_week_only,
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
        started = time.monotonic()
        total = self._client.tasks.scan(stage, wanted, limit=0)
        ends = started + time_limit_s(total.candidates, self._within_s)
        while total.next is not None and time.monotonic() < ends:
            step = self._client.tasks.scan(stage, wanted, after=total.next, limit=0)
            total.next = step.next
            total.matched += step.matched
            total.retries += step.retries
        return total

    def count_finished(self, wanted: TaskFilter, exact_task: str = "") -> None:
        """Count the failed and succeeded runs. The filter's `states` are ignored."""
        oldest_ms = now_ms() - SPANS_MS[COARSE_MS]
        has_period = bool(wanted.since_ms or wanted.until_ms)
        self._last_week_only = has_period and wanted.since_ms < oldest_ms - COARSE_MS
        period = TaskFilter(since_ms=wanted.since_ms, until_ms=wanted.until_ms, task=wanted.task)
        if replace(wanted, states=()) == period:
            self._read_statistics(period, exact_task)
            return
        wanted = replace(wanted, since_ms=max(wanted.since_ms, oldest_ms))
        size = self._client.tasks.size().tasks
        for state, ends in _ENDS.items():
            self._search_history(state, replace(wanted, states=ends), exact_task, size)

    def _search_history(self, state: str, wanted: TaskFilter, exact_task: str, size: int) -> None:
        within_s = time_limit_s(size, self._within_s)
        ends = time.monotonic() + within_s
        after: tuple[int, ...] | None = ()
        while after is not None:
            page = self._client.tasks.history(wanted, after=after, limit=RUNS_MAX, within=within_s)
            self._counts[state] += sum(exact_task in ("", run.task) for run in page.runs)
            after, within_s = page.next, ends - time.monotonic()
            if page.gap or (after is not None and (size > EXACT_MAX or within_s <= 0)):
                self._at_least.add(state)
                return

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
