"""The action that lists disconnected Celery workers."""

from contextlib import suppress
from typing import Annotated, Final

from msgspec import Meta

from broker.actions.action import ReadAction
from broker.actions.shell_words import command_line
from broker.actions.tasks.run_filters import Since
from broker.actions.times import check_time, resolve_time_ms
from broker.errors import Refused
from broker.tables import Columns, format_listing
from broker.text.formatting import count_text, printable, process_text, timestamp_text
from broker.wire.tasks import GoneWorker, LostTask
lazy from broker.client import Client
lazy from broker.tasks.selection import messages_by_id

LISTED_MAX: Final = 10
"""Maximum number of lost or requeued tasks shown per worker in text output."""
NAMED_MAX: Final = 100
"""Maximum number of lost or requeued tasks whose names are looked up in their messages."""

_PLACE: Final[Columns] = {
    "TASK ID": lambda each: each.task_id or None,
    "QUEUE": lambda each: each.queue,
    "MESSAGE": lambda each: each.message,
}
LOST: Final[Columns] = {"LOST TASK": lambda each: each.task or None, **_PLACE}
REQUEUED: Final[Columns] = {"REQUEUED TASK": lambda each: each.task or None, **_PLACE}


class ListGoneWorkers(ReadAction):
    """List the workers that disconnected in the last 24 hours, and what happened to their tasks.

    A worker that disconnected unexpectedly was killed or lost its connection to the cluster.
    Requeued tasks run on another worker; lost tasks had already started and count as failed.
    """

    command = "worker gone"
    path = "/workers/gone"
    operation_name = "listGoneWorkers"
    asks_for_vhost = True

    since: Since = ""
    died: Annotated[
        bool, Meta(description="Only workers that disconnected unexpectedly or lost tasks.")
    ] = False

    def __post_init__(self) -> None:
        check_time("since", self.since)

    def act(self, client: Client) -> list[GoneWorker]:
        since_ms = resolve_time_ms(client, "since", self.since) or 0
        gone = [
            each
            for each in client.tasks.gone_workers()
            if each.at_ms >= since_ms and (not self.died or each.lost or not each.goodbye)
        ]
        had = [task for each in gone for task in (*each.tasks, *each.went_back)]
        _name_tasks(client, [task for task in had if not task.task_id])
        return gone

    def text(self, answer: list[GoneWorker]) -> str:
        if not answer:
            when = "in that period" if self.since else "in the last 24 hours"
            return f"No workers have {'been lost' if self.died else 'disconnected'} {when}."
        return "\n".join(line for each in answer for line in _lines(each)).rstrip()


def _name_tasks(client: Client, unended: list[LostTask]) -> None:
    """Fill in the names and IDs of tasks from their messages, if the user may read messages."""
    by_queue: dict[str, dict[int, list[LostTask]]] = {}
    for task in unended[:NAMED_MAX]:
        by_queue.setdefault(task.queue, {}).setdefault(task.message, []).append(task)
    for queue, tasks in by_queue.items():
        with suppress(Refused):
            for seen in messages_by_id(client, queue, tasks):
                for task in tasks[seen.id]:
                    task.task_id, task.task = seen.task_id, seen.task


def _lines(gone: GoneWorker) -> list[str]:
    who = printable(gone.worker) + process_text(gone.pid, gone.host)
    at = timestamp_text(gone.at_ms)
    how = f"stopped at {at}" if gone.goodbye else f"disconnected unexpectedly at {at}"
    fates = []
    if gone.returned:
        fates.append(
            f"{count_text(gone.returned, 'task')} "
            f"{'was' if gone.returned == 1 else 'were'} requeued"
        )
    if gone.lost:
        lost = f"{gone.lost:,}" if gone.returned else count_text(gone.lost, "task")
        fates.append(f"{lost} {'was' if gone.lost == 1 else 'were'} lost")
    lines = [f"{who} {how}; {', '.join(fates) or 'it had no tasks'}"]
    below = []
    if gone.tasks:
        below += format_listing(gone.tasks[:LISTED_MAX], LOST, gone.lost, indent=2)[1:]
        again = command_line("task retry", state="lost", worker=gone.worker)
        below.append(f"  Once the lost tasks are recorded as failed, retry them with: {again}")
    if gone.went_back:
        below += format_listing(gone.went_back[:LISTED_MAX], REQUEUED, gone.returned, indent=2)[1:]
    return [*lines, *below, ""] if below else lines


ACTIONS: Final = (ListGoneWorkers,)
