"""Runs that a worker started before it reconnected, which only its own report shows.

With late acknowledgement, the message of such a run has been requeued or revoked, but the run
continues and occupies one of the worker's slots.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from broker.actions.tasks.task_list import views
from broker.actions.tasks.task_list.views import ListedTask
from broker.queues.task_list.headers import HeaderFilter
from broker.wire.live_tasks import LiveFilter


class DetachedRun(NamedTuple):
    """A running task without an in-flight message. Its arguments and fairness key are unknown."""

    task_id: str
    task: str
    queue: str
    begun_ms: int

    def matches(self, wanted: LiveFilter) -> bool:
        headers = {"id": self.task_id, "task": self.task}
        return wanted.queue in ("", self.queue) and HeaderFilter(wanted).matches(headers)

    def listed(self, worker: str, now_ms: int, *, is_hung: bool) -> ListedTask:
        return ListedTask(
            task_id=self.task_id,
            task=self.task,
            state=views.RUNNING,
            detail=views.HUNG if is_hung else "",
            arguments="",
            queue=self.queue,
            key="",
            worker=worker,
            retries=0,
            sent_ms=None,
            delivered_ms=self.begun_ms or None,
            begun_ms=self.begun_ms,
            ran_s=max(0, now_ms - self.begun_ms) / 1000,
        )


def detached_runs(report: Mapping[str, Any]) -> dict[str, DetachedRun]:
    """Return the detached runs in a worker's report by task ID, or none if it is malformed."""
    with suppress(TypeError, ValueError, OverflowError):
        queues = dict(report.get("detached", ()))
        # The oldest run comes last and wins, because a redelivery may be running too.
        return {
            str(id): DetachedRun(str(id), str(task), str(queues[id]), int(begun_ms))
            for id, task, begun_ms in reversed(report.get("tasks", ()) if queues else ())
            if id in queues
        }
    return {}
