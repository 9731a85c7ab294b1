"""Reads the state of the queues and workers on which the status of a task's message depends."""

import time
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property
from typing import Final

from broker.client.queues.statuses import own_queues
from broker.errors import Refused
from broker.tasks.model.dead_letters import QueueUse, queue_use
from broker.tasks.model.headers import retries_in
from broker.tasks.model.in_flight import (
    Report,
    Running,
    running_tasks,
    started_tasks,
    worker_reports,
)
from broker.wire.live_tasks import ON_WORKERS_MAX, ROWS_MAX, LiveFilter, ScannedTasks, Stage
from broker.wire.queues import MessageView
from broker.wire.status import QueueStatus
lazy from broker.client.client import Client

READ_S: Final = 1.0
"""Time after which no more in-flight tasks are read, which only very large messages take."""
SINGLE_READS_MAX: Final = 8
"""Number of queues that are read one by one, before all of them are read together."""


def scan_in_flight(client: Client, wanted: LiveFilter) -> ScannedTasks:
    """Return the in-flight tasks, whether they match or not. `next` is None if that is all."""
    found, ends = ScannedTasks(next=()), time.monotonic() + READ_S
    while found.next is not None and len(found.rows) < ON_WORKERS_MAX and time.monotonic() < ends:
        step = client.tasks.scan(Stage.IN_FLIGHT, wanted, after=found.next, limit=ROWS_MAX)
        found.rows += step.rows
        found.next, found.now_ms = step.next, step.now_ms
    return found


class StatusContext:
    """The queues and workers of a virtual host, read on demand and cached for one request."""

    def __init__(self, client: Client, report_of: Callable[[int], Report] | None = None) -> None:
        """`report_of` returns a session's report. By default, it is fetched from the cluster."""
        self._client = client
        self.report_of = report_of or (lambda session: self._reports.get(session, {}))
        self._single: dict[str, QueueStatus | None] = {}
        self._running: dict[int, Running] = {}
        self._scans: dict[int, ScannedTasks] = {}

    @cached_property
    def queues(self) -> dict[str, QueueStatus]:
        return {queue.name: queue for queue in own_queues(self._client)}

    def queue(self, name: str) -> QueueStatus | None:
        """Return a queue's status, or None if it does not exist."""
        if name not in self._single:
            if "queues" in vars(self) or len(self._single) >= SINGLE_READS_MAX:
                return self.queues.get(name)
            found = {each.name: each for each in own_queues(self._client, name=name)}
            self._single |= {name: None, **found}
        return self._single[name]

    @cached_property
    def _reports(self) -> dict[int, Report]:
        with suppress(Refused):
            return worker_reports(self._client.inspect("sessions"))
        return {}

    def use_of(self, queue: str) -> QueueUse:
        with suppress(Refused):
            return queue_use(self.queue(queue))
        return queue_use(None)

    def worker_of(self, message: MessageView) -> str:
        """Return the name or host:pid of the worker that has a message, or "" if none has it."""
        if (holder := message.holder) is None:
            return ""
        name = self.report_of(holder.session).get("worker")
        return str(name or f"{holder.host or '?'}:{holder.pid or '?'}")

    def start_of(self, message: MessageView) -> int | None:
        """Return when a running task started, 0 if that is unknown, or None unless it runs."""
        if message.holder is None:
            return None
        session, place = message.holder.session, (message.queue, message.id)
        report = self.report_of(session)
        reported = started_tasks(report).get(message.task_id, 0)
        # After a retry or a redelivery, the report may describe an earlier run.
        is_first = message.deliveries <= 1 and not retries_in(message.headers)
        if message.running or (reported and is_first):
            return reported
        if session not in self._running:
            scan = self._scan(session, message.task_id)
            rows = [row for row in scan.rows if row.session == session]
            self._running[session] = running_tasks(rows, report, scan.now_ms)
        running = self._running[session]
        return running[place] or 0 if place in running else None

    def _scan(self, session: int, task_id: str) -> ScannedTasks:
        # A request that concerns a second worker may concern hundreds, so it reads them together.
        session = 0 if self._scans else session
        if session not in self._scans:
            self._scans[session] = ScannedTasks()
            with suppress(Refused):
                # Naming a task spares the nodes from describing all the others.
                wanted = LiveFilter(task_id=task_id, session=session)
                self._scans[session] = scan_in_flight(self._client, wanted)
        return self._scans[session]
