"""Sends Celery tasks by name over HTTP, for programs that are not in Python, and shows their state.

POST /tasks --> its message waits --> a worker runs it --> its result, if the application has
                                                           the result backend raftmq://
GET /tasks/{id}  its messages, its result, and its runs from the history
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

import msgspec

from broker.actions.progress import searching
from broker.actions.tasks.new_task import NewTask, message_of
from broker.actions.tasks.retry import Again, send_again
from broker.actions.tasks.show import TaskView, look_up, view_of
from broker.client.tasks.lookup import Report
from broker.http.new_messages import published
from broker.http.page_clients import PageClient

LOOKUPS_MAX: Final = 4
"""Threads that read the messages and results of single tasks. Other requests wait."""
SEARCHES_MAX: Final = 2
"""Searches for single tasks in the history that run at the same time. Others wait."""
ONE_TIME: Final = "Send eta, countdown or none of them."


class SentTask(msgspec.Struct, frozen=True, omit_defaults=True):
    """A task that is in its queue."""

    task_id: str
    already: bool = False  #: of a task that runs again: it was sent before, and not once more


async def send(client: PageClient, body: NewTask) -> SentTask:
    """Send a Celery task.

    When the answer arrives, a majority of the nodes has the task on disk.
    """
    task_id, content, options = message_of(body, "http")
    await published(client, content, "", body.queue, body.priority, options)
    return SentTask(task_id)


def run_again(client: PageClient, id: str, body: Again) -> SentTask:
    """Run a finished task again.

    The new task has another id. A failed run is sent again only once: a second request gets the
    same id.
    """
    new = send_again(client, id, body, "http")
    return SentTask(new.task_id, new.already)


class TaskPages:
    """Answers about single tasks."""

    def __init__(self, report_of: Callable[[int], Report]) -> None:
        """report_of: returns what a session reports about itself. It runs in a thread."""
        self._report_of = report_of
        self._lookups = asyncio.Semaphore(LOOKUPS_MAX)
        self._searches = asyncio.Semaphore(SEARCHES_MAX)

    async def show(self, client: PageClient, id: str) -> TaskView:
        """The state of a Celery task, its messages, its result and its runs."""
        async with self._lookups:
            found = await asyncio.to_thread(look_up, client, id, self._report_of)
        if found.needs_history:
            async with self._searches:
                await asyncio.to_thread(found.read_history, searching)
        return view_of(found)
