"""Reads what a workflow's steps have stored themselves: their progress and their outcome."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from broker.client import Client
from broker.client.session.checks import KEY_BYTES_MAX, chunked
from broker.tasks.lookup.progress import progress_in_checkpoint, progress_in_result
from broker.tasks.workflow.status_views import RunningStep
from broker.tasks.workflow.traces import json_of, trace_of_meta
from broker.tasks.workflow.views import TaskLine
from broker.wire.task_ends import PROGRESS_KEY, RESULT_KEY, sanitize_name

type ReadResult = Callable[[str], Mapping[str, Any] | None]
"""Returns a task's entry in the application's result backend, or None."""

BATCH: Final = 50


def read_running(
    client: Client, lines: Sequence[TaskLine], read_result: ReadResult | None = None
) -> list[RunningStep]:
    """Return running tasks with their own progress. By default, results are read from RaftMQ."""
    found = []
    for some in chunked(lines, BATCH):
        keys = [_key(each, line.task_id) for line in some for each in (PROGRESS_KEY, RESULT_KEY)]
        values = client.results.get_many(keys)
        for line, checkpoint, result in zip(some, values[::2], values[1::2], strict=True):
            own = progress_in_checkpoint(client, line.queue, line.message_id, checkpoint)
            if own is None:
                stored = json_of(result, dict[str, Any])
                own = progress_in_result(
                    stored or (read_result and read_result(line.task_id)) or {}
                )
            done, total, state = (own.done, own.total, own.state) if own else (None, None, "")
            found.append(
                RunningStep(
                    task_id=line.task_id, task=line.task, done=done, total=total, state=state
                )
            )
    return found


def read_outcome(client: Client, id: str, read_result: ReadResult | None) -> TaskLine | None:
    """Return a task's final state according to its stored result, or None if it has none."""
    if read_result is None:
        stored = json_of(client.results.get(_key(RESULT_KEY, id)), dict[str, Any])
    else:
        stored = read_result(id)
    trace = trace_of_meta(sanitize_name(id), stored or {})
    return trace.line if trace else None


def _key(prefix: str, id: str) -> str:
    return (prefix + id).encode(errors="backslashreplace")[:KEY_BYTES_MAX].decode(errors="ignore")
