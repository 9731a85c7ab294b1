"""Pages through the unfinished tasks in one state: first those on workers, then those in queues.

A cursor starts with its part, followed by a `position_of` or by the cursor of a scan.
"""

import time
from functools import cached_property
from typing import Final

from msgspec.structs import replace

from broker.errors import ConfigError
from broker.tasks.search_progress import report_progress
from broker.tasks.task_list import views
from broker.tasks.task_list.on_workers import (
    OnWorkers,
    listed,
    position_of,
    read_on_workers,
    with_final_state,
)
from broker.tasks.task_list.running_progress import with_progress
from broker.tasks.task_list.time_limits import time_limit_s
from broker.tasks.task_list.views import ListedTask, TaskListPage
from broker.wire.live_tasks import CURSOR_WIDTH, LiveFilter, Stage
lazy from broker.client import Client

ON_WORKERS: Final = 0
IN_QUEUES: Final = 1
_SCANS: Final = {
    views.QUEUED: (Stage.WAITING, None),
    views.SCHEDULED: (Stage.DELAYED, False),
    views.RETRYING: (Stage.DELAYED, True),
}
"""The stage that each state's messages are in, and whether they are retries."""


def check_cursor(state: str, after: tuple[int, ...]) -> None:
    """Raise `ConfigError` unless `after` is empty or a cursor for a page of this state."""
    is_on_workers = after[:1] == (ON_WORKERS,) and len(after) == 4
    is_in_queues = after[:1] == (IN_QUEUES,) and state in _SCANS and len(after) % CURSOR_WIDTH == 1
    if after and not is_on_workers and not is_in_queues:
        raise ConfigError(f"after must be the `next` value from a page of {state} tasks")


def _is_in(task: ListedTask, state: str) -> bool:
    if state == views.RESERVED:
        return (task.state, task.detail) == (views.QUEUED, views.RESERVED)
    return task.state == state


class LiveTasks:
    """The unfinished tasks that match a filter."""

    def __init__(self, client: Client, wanted: LiveFilter, worker: str = "") -> None:
        """Prepare the search. With `worker`, only the tasks on that worker match."""
        self.client, self.wanted, self.worker = client, wanted, worker

    @cached_property
    def on_workers(self) -> OnWorkers:
        """The in-flight tasks. They are read once, so that a page agrees with its counts."""
        return read_on_workers(self.client, self.wanted, self.worker)

    def page(self, state: str, after: tuple[int, ...], limit: int, within_s: float) -> TaskListPage:
        """Return up to `limit` tasks, or a partial page after scanning for `within_s` seconds."""
        if after[:1] == (IN_QUEUES,):
            return self._add_from_queues(TaskListPage(tasks=[], next=after), state, limit, within_s)
        seen = self.on_workers
        tasks = [t for t in seen.tasks if _is_in(t, state) and position_of(t) > after[1:]]
        page = TaskListPage(
            tasks=[with_final_state(task) for task in tasks[:limit]],
            next=None if state not in _SCANS or self.worker else (IN_QUEUES,),
            scanned=seen.scanned,
            unlisted=not seen.is_complete,
            now_ms=seen.now_ms,
        )
        if state == views.RUNNING:
            page = with_progress(self.client, page)
        if len(tasks) > limit:
            return replace(page, next=(ON_WORKERS, *map(int, position_of(tasks[limit - 1]))))
        return page if page.next is None else self._add_from_queues(page, state, limit, within_s)

    def _add_from_queues(
        self, page: TaskListPage, state: str, limit: int, within_s: float
    ) -> TaskListPage:
        stage, is_retry = _SCANS[state]
        wanted, started = replace(self.wanted, is_retry=is_retry), time.monotonic()
        while page.next is not None and (missing := limit - len(page.tasks)) > 0:
            step = self.client.tasks.scan(stage, wanted, after=page.next[1:], limit=missing)
            page = replace(
                page,
                tasks=page.tasks + [with_final_state(listed(row, state)) for row in step.rows],
                next=None if step.next is None else (IN_QUEUES, *step.next),
                scanned=page.scanned + step.scanned,
                now_ms=step.now_ms,
            )
            report_progress(f"searching the queues: {page.scanned:,} messages read")
            within_s = time_limit_s(step.candidates, within_s)
            if time.monotonic() - started >= within_s:
                break
        return replace(page, partial=page.next is not None and len(page.tasks) < limit)
