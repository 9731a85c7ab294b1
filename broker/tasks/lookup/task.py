"""Collects a task's messages, result and history in order to determine its status."""

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from broker.client.queues.messages import Found, Removed
from broker.errors import Refused
from broker.tasks.lookup.history import TaskHistory, find_lost_worker, read_task_history
from broker.tasks.model import status
from broker.tasks.model.headers import eta_ms
from broker.tasks.model.in_flight import (
    Report,
)
from broker.tasks.model.progress import Progress, decode_checkpoint, progress_of
from broker.tasks.model.status import Evidence, Source, Status
from broker.tasks.status_context import StatusContext
from broker.wire.queues import MessageView, removal_reason
from broker.wire.task_ends import PROGRESS_KEY
from broker.wire.tasks import GoneWorker
lazy from broker.client.client import Client

MESSAGES_MAX: Final = 20
"""Maximum number of a task's messages to read in full.

For any others, only the queue and state are used.
"""
_PLACE_ORDER: Final = ("checked_out", "ready", "departing", "scheduled", "parked")


class WorkflowStandIn(NamedTuple):
    """What an ID that has no state of its own takes from its workflow."""

    status: Status
    reason: str  #: why the status is unknown
    progress: Progress | None  #: in steps


class TaskLookup:
    """A task's status, with the messages, result and history that the user may see."""

    def __init__(
        self,
        client: Client,
        task_id: str,
        read_result: Callable[[], Mapping[str, Any] | None],
        report_of: Callable[[int], Report] | None = None,
    ) -> None:
        """Read the task's messages and then its result.

        This order ensures that a task that finishes in between is not missed.

        Args:
            client: The client to use.
            task_id: The task to look up.
            read_result: Returns the task's entry in the result backend, or None.
            report_of: Returns a session's self-description, given its id. By default, it is fetched
                from the cluster.
        """
        self._client, self.task_id = client, task_id
        self._around = StatusContext(client, report_of)
        traced = client.trace_task(task_id)
        self.removed = next((each for each in traced if isinstance(each, Removed)), None)
        """The message that was removed from its queue, if the task has no final state yet."""
        self.places = [each for each in traced if isinstance(each, Found)]
        self.places.sort(key=lambda place: _PLACE_ORDER.index(place.state))
        self._messages: dict[Evidence, tuple[MessageView, str]] = {}
        self._evidence = [self._read(place) for place in self.places[:MESSAGES_MAX]]
        self._evidence += [
            status.location_evidence(p.queue, p.state) for p in self.places[MESSAGES_MAX:]
        ]
        if self.removed is not None:
            self._evidence.append(status.removal_evidence(self.removed.ending))
        self.result = read_result()
        if self.result is not None:
            self._evidence.append(status.result_evidence(self.result, time.time()))
        self.past = TaskHistory()
        self.lost_with: GoneWorker | None = None
        self.workflow: WorkflowStandIn | None = None  #: see `workflow/task_states.py`

    @property
    def status(self) -> Status:
        return (self.workflow or status.decide(self._evidence)).status

    @property
    def state(self) -> str:
        """The status as a Celery-style state name."""
        stored_state = None if self.result is None else self.result["status"]
        return status.celery_state_name(self.status, stored_state)

    @property
    def message(self) -> MessageView | None:
        """The message that determines the task's status.

        If no message does, this is the task's first message, or None if it has no messages.
        """
        return self._shown_message()[0]

    @property
    def worker(self) -> str:
        """Name of the worker that has `message`, or its host:pid if it reports no name."""
        return self._shown_message()[1]

    @property
    def due_ms(self) -> int | None:
        """The ETA of a scheduled task."""
        message = self.message
        return eta_ms(message) if message and self.status is Status.SCHEDULED else None

    @property
    def reason(self) -> str:
        """Why the task will not run or has no due time, why its state is unknown, or ""."""
        if self.workflow is not None:
            return self.workflow.reason
        found, last = self.status, self.past.last
        for evidence, (message, _) in self._messages.items():
            if evidence.status is found:
                return status.message_reason(message, found)
        if found not in (Status.REVOKED, Status.MERGED):
            return ""
        if self.removed is not None:
            return removal_reason(self.removed.ending, self.removed.detail)
        return last.message if last and last.state == found.value and last.message else found.value

    @property
    def needs_history(self) -> bool:
        """Whether the task history must be read, which is unnecessary during a first attempt."""
        message = self.message
        if message is None or len(self._evidence) > 1 + (self.status is Status.RUNNING):
            return True
        if message.lost or message.deaths or message.headers.get("retries"):
            return True
        return message.deliveries > (message.holder is not None)

    def read_progress(self) -> Progress | None:
        """Return a resumable task's progress, unless it has succeeded or access is denied."""
        if self.workflow is not None and self.workflow.progress is not None:
            return self.workflow.progress
        if self.status is not Status.SUCCEEDED:
            with suppress(Refused):
                stored = decode_checkpoint(self._client.results.get(PROGRESS_KEY + self.task_id))
                return progress_of(stored, self.message)
        return None

    def read_history(self, progress: Callable[[int], object] = lambda left: None) -> TaskLookup:
        """Read the task's past runs from the history, update the status and return self.

        `progress` is called with the number of runs still to be scanned.
        """
        if not self.needs_history:
            return self
        self.past = past = read_task_history(self._client, self.task_id, progress)
        self._evidence += [
            status.run_evidence(run.state, run.sent_ms, run.ended_ms) for run in past.runs
        ]
        places = [(place.queue, place.id) for place in self.places]
        if self.status is Status.LOST or (past.last is not None and past.last.state == Status.LOST):
            self.lost_with = find_lost_worker(self._client, places, self.task_id)
        # the user cannot read messages but can list lost workers
        elif places and not self._messages:
            self.lost_with = find_lost_worker(self._client, places)
            if self.lost_with is not None:
                self._evidence[: len(places)] = [Evidence(Source.MESSAGE, Status.LOST)]
        return self

    def _shown_message(self) -> tuple[MessageView | None, str]:
        first = next(iter(self._messages.values()), (None, ""))
        return self._messages.get(status.decide(self._evidence), first)

    def _read(self, place: Found) -> Evidence:
        message = None
        with suppress(Refused):  # the user lacks permission, or the queue was deleted
            message = self._client.message(place.queue, place.id, preview=0)
        if message is None:
            return status.location_evidence(place.queue, place.state)
        is_running = self._around.start_of(message) is not None
        evidence = status.message_evidence(message, self._around.use_of, is_running=is_running)
        self._messages.setdefault(evidence, (message, self._around.worker_of(message)))
        return evidence
