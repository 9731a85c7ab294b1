"""HTTP handlers that let applications in any language send Celery tasks and check their state.

`POST /tasks` enqueues a task by name. `GET /tasks/{id}` returns the task's messages, its runs from
the task history and, if the Celery app uses the raftmq:// result backend, its result.
"""

import asyncio
from collections.abc import Callable
from typing import Final

import msgspec

from broker.actions.task_ids import checked_id
from broker.actions.tasks.new_task import NewTask, build_task_message
from broker.actions.tasks.retry import Again, retry_task
from broker.client.session.checks import check_key
from broker.http.client_pool import UserClient
from broker.http.new_messages import publish_mandatory
from broker.tasks.lookup.details import TaskView, lookup_task, view_of
from broker.tasks.model.in_flight import Report
from broker.tasks.repair.effect_views import RetryEffects
from broker.tasks.search_progress import report_search_progress
from broker.tasks.workflow.task_states import include_workflow
from broker.wire.task_ends import RESULT_KEY

LOOKUPS_MAX: Final = 4
"""Maximum number of concurrent message and result lookups. Further requests wait."""
SEARCHES_MAX: Final = 2
"""Maximum number of concurrent task history searches. Further requests wait."""
ONE_TIME: Final = "Send at most one of eta and countdown."


class SentTask(msgspec.Struct, frozen=True, omit_defaults=True):
    """A task that has been enqueued."""

    task_id: str
    already: bool = False  #: true if the task had already been retried, so nothing new was sent
    effects: RetryEffects | None = None  #: of a retry, if it has any


async def send(client: UserClient, body: NewTask) -> SentTask:
    """Send a Celery task.

    By the time the response is received, the task is on disk on a majority of nodes.
    """
    check_key("task_id", RESULT_KEY + body.task_id)
    task_id, content, options = build_task_message(body, "http")
    await publish_mandatory(client, content, "", body.queue, body.priority, options)
    return SentTask(task_id)


def run_again(client: UserClient, id: str, body: Again) -> SentTask:
    """Retry a finished task.

    The new task gets a new ID. Retrying a failed run is idempotent: a repeated request returns the
    same ID.
    """
    new = retry_task(client, checked_id(id), body, "http")
    return SentTask(new.task_id, new.already, new.effects)


class TaskHandlers:
    """Handlers that look up individual tasks."""

    def __init__(self, report_of: Callable[[int], Report]) -> None:
        """Set up the handlers. `report_of` returns a session's status and runs in a thread."""
        self._report_of = report_of
        self._lookups = asyncio.Semaphore(LOOKUPS_MAX)
        self._searches = asyncio.Semaphore(SEARCHES_MAX)

    async def show(self, client: UserClient, id: str) -> TaskView:
        """Return the state, messages, result and runs of a Celery task."""
        async with self._lookups:
            found = await asyncio.to_thread(lookup_task, client, checked_id(id), self._report_of)
        if found.needs_history:
            async with self._searches:
                await asyncio.to_thread(found.read_history, report_search_progress)
                await asyncio.to_thread(include_workflow, client, found)
        async with self._lookups:  # the view reads the checkpoint from the cluster
            return await asyncio.to_thread(view_of, found)
