"""Adds progress to a page of running tasks, from their checkpoints and their custom states."""

import time
from contextlib import suppress
from typing import Any, Final

from msgspec.structs import replace

from broker.errors import RaftMQError
from broker.tasks.model.progress import call_of, decode_checkpoint, progress_of
from broker.tasks.model.status import is_custom
from broker.tasks.model.task_json import UNREADABLE, decode_task_json
from broker.tasks.task_list.views import ListedProgress, ListedTask, TaskListPage
from broker.wire.task_ends import PROGRESS_KEY, RESULT_KEY, truncate_text
lazy from broker.client import Client
lazy from broker.client.session.checks import KEY_BYTES_MAX

BATCH: Final = 10
READ_BYTES_MAX: Final = 4 << 20
READ_S: Final = 1.0
"""Size and time after which no further batch of a page is read."""
STATE_MAX: Final = 40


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
                progress = _from_checkpoint(client, task, checkpoint) or _from_result(result)
                tasks.append(replace(task, progress=progress))
    unread = page.tasks[len(tasks) :]
    return replace(page, tasks=tasks + unread, progress_unread=len(unread))


def _from_checkpoint(client: Client, task: ListedTask, data: bytes | None) -> ListedProgress | None:
    if (stored := decode_checkpoint(data)) is None or stored.done is None:
        return None
    message = None  # needed only to tell a retry from another call with the same task ID
    if task.message_id is not None and stored.call != call_of({}, task.queue, task.message_id):
        message = client.message(task.queue, task.message_id, preview=0, timeout=READ_S)
    return ListedProgress(stored.done, stored.total) if progress_of(stored, message) else None


def _from_result(data: bytes | None) -> ListedProgress | None:
    """Read the same fields of `update_state` as `progressOf` in `dashboard/results.js`."""
    try:
        stored = decode_task_json(data, dict[str, Any]) if data else {}
    except UNREADABLE:
        return None
    state, meta = stored.get("status"), stored.get("result")
    if not isinstance(state, str) or not (is_custom(state) or state == "STARTED"):
        return None
    meta = meta if isinstance(meta, dict) else {}
    done, total = _number(meta, "current", "done"), _number(meta, "total", "of")
    if state == "STARTED" and done is None:
        return None
    return ListedProgress(done, total, truncate_text(state, STATE_MAX))


def _number(meta: dict[str, Any], *names: str) -> int | float | None:
    values: list[Any] = [meta.get(name) for name in names]
    return next((e for e in values if type(e) in (int, float) and 0 <= e <= 1 << 53), None)
