"""Adds progress to a page of running tasks, from their checkpoints and their custom states."""

import time
from contextlib import suppress
from typing import Any, Final

from msgspec.structs import replace

from broker.errors import RaftMQError
from broker.tasks.lookup.progress import ListedProgress, progress_in_checkpoint, progress_in_result
from broker.tasks.model.task_json import UNREADABLE, decode_task_json
from broker.tasks.task_list.views import ListedTask, TaskListPage
from broker.wire.task_ends import PROGRESS_KEY, RESULT_KEY
lazy from broker.client import Client
lazy from broker.client.session.checks import KEY_BYTES_MAX

BATCH: Final = 10
READ_BYTES_MAX: Final = 4 << 20
READ_S: Final = 1.0
"""Size and time after which no further batch of a page is read."""


def with_progress(client: Client, page: TaskListPage) -> TaskListPage:
    """Return the page with progress. The list stays available if the result store is not."""
    tasks: list[ListedTask] = []
    size, ends = 0, time.monotonic() + READ_S
    with suppress(RaftMQError):
        while some := page.tasks[len(tasks) : len(tasks) + BATCH]:
            if size >= READ_BYTES_MAX or time.monotonic() >= ends:
                break
            keys = [prefix + task.task_id for task in some for prefix in (PROGRESS_KEY, RESULT_KEY)]
            keys = [key.encode()[:KEY_BYTES_MAX].decode(errors="ignore") for key in keys]
            values = client.results.get_many(keys, timeout=READ_S)
            size += sum(map(len, filter(None, values)))
            for task, checkpoint, result in zip(some, values[::2], values[1::2], strict=True):
                progress = progress_in_checkpoint(client, task.queue, task.message_id, checkpoint)
                tasks.append(replace(task, progress=progress or _from_result(result)))
    unread = page.tasks[len(tasks) :]
    return replace(page, tasks=tasks + unread, progress_unread=len(unread))


def _from_result(data: bytes | None) -> ListedProgress | None:
    try:
        return progress_in_result(decode_task_json(data, dict[str, Any]) if data else {})
    except UNREADABLE:
        return None
