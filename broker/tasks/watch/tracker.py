"""Keeps one workflow's status up to date between readings. Times are monotonic seconds.

A step that succeeds only adds to `done`. Every other event causes another reading, so the
rules for the final status stay in `broker.tasks.workflow.status`.
"""

import math
from collections.abc import Iterable
from enum import IntEnum
from typing import Final, NamedTuple

from msgspec.structs import replace

from broker.tasks.workflow.status import LISTED_MAX, Workflow
from broker.tasks.workflow.status_views import RunningStep, WorkflowState, WorkflowStatus
from broker.tasks.workflow.step_batch import BATCH_TASKS_MAX
from broker.tasks.workflow.views import UNLOCK
from broker.wire.run_feed import FollowedRun
from broker.wire.task_ends import FAILED, EndState, sanitize_name

FIRST_STATUS_S: Final = 1.0
"""Time after which a workflow that still waits for its first reading gets a provisional status."""
CONFIRM_S: Final = 0.4
"""Time for which a reading may confirm an outcome that the events show, before it is reported."""
RECHECK_S: Final = 0.5
RECHECK_MAX_S: Final = 10.0
"""Shortest and longest interval between the readings of a status that can change without a run."""
PROMPT_READINGS: Final = 3
"""Number of readings of a workflow that may have ended which do not wait for the throttle."""
PAUSE_PER_READING: Final = 4
"""Pause before a workflow is read again, as a multiple of the cost of its last reading."""
MISSING_S: Final = 60.0
LOST_S: Final = 300.0
"""Time after which a watch fails if the state is unknown: from the start, and later.

The latter outlasts the gaps of a failover.
"""
LINK_IDS_MAX: Final = 20
"""Maximum number of IDs by which a workflow's runs are followed."""
BATCH_MAX: Final = 100
"""Maximum number of workflows that are read together."""
UNKNOWN_BATCH_MAX: Final = 10
"""The same for IDs that were not found, of which each takes requests of its own."""
UNREAD: Final = "The workflow has not been read yet, so `done` may be too low."


class Urgency(IntEnum):
    """How soon a workflow must be read."""

    ENDING = 0  #: it may have failed or ended
    OUTDATED = 1
    ROUTINE = 2  #: no change is expected


class Due(NamedTuple):
    """A request for a reading. The lowest one is served first."""

    urgency: Urgency
    at: float


class Tracker:
    """A workflow's last reading, and the events since then."""

    def __init__(self, id: str, now: float) -> None:
        self.id, self._recorded_id = id, sanitize_name(id)
        self.link_ids = frozenset([self._recorded_id])  #: its runs have or lead to one of these
        self.open_ids: set[str] = set()  #: the steps that have yet to end
        self.due: Due | None = Due(Urgency.OUTDATED, now)
        self.not_before = now
        self.batch_max = BATCH_MAX  #: the largest batch in which it is read
        self._begun = Due(Urgency.OUTDATED, now)  #: the request behind the latest reading
        self._prompt_left = PROMPT_READINGS
        self.gives_up_at = math.inf  #: unless a reading determines the state by then
        self._reading: Workflow | None = None
        self._running: list[RunningStep] = []
        self._succeeded: set[str] = set()  #: those that the reading has not counted
        self._stopped: set[str] = set()
        self._during_reading: list[FollowedRun] | None = None
        self._created_at = self._changed_at = now
        self._completed_at: float | None = None
        self._outcome: tuple[WorkflowState, float] | None = None  #: with the time of its event
        self._has_started = self._is_canceled = self._was_known = False

    # --- readings -------------------------------------------------------------------------

    def request_reading(self, urgency: Urgency, at: float) -> None:
        due = Due(urgency, at)
        self.due = due if self.due is None else min(self.due, due)

    @property
    def is_prompt(self) -> bool:
        """Whether the reading that is due is exempt from the throttle."""
        return self.due is not None and self.due.urgency is Urgency.ENDING and self._prompt_left > 0

    def begin_reading(self) -> None:
        self._begun, self.due, self._during_reading = self.due or self._begun, None, []

    def postpone_reading(self, batch_size: int) -> None:
        """Note that a batch has omitted the workflow, which keeps its place in the order."""
        self._during_reading, self.batch_max = None, max(1, batch_size // 4)
        self.request_reading(min(self._begun.urgency, Urgency.OUTDATED), self._begun.at)

    def fail_reading(self, now: float) -> None:
        self._during_reading, self.gives_up_at = None, math.inf
        self.request_reading(Urgency.OUTDATED, now + RECHECK_S)

    def end_reading(self, reading: Workflow, now: float, cost_s: float, routine_s: float) -> None:
        """Adopt a reading, which may include any of the runs that were reported during it."""
        runs, self._during_reading = self._during_reading or (), None
        status = reading.status
        self._prompt_left -= self._begun.urgency is Urgency.ENDING
        self.batch_max = max(1, BATCH_TASKS_MAX // (2 * len(reading.step_ids) + 1))
        if self._reading is None or self._reading.status != status:
            self._changed_at = now
        self._reading, self._running = reading, status.running
        self.open_ids, self._succeeded = set(reading.open_ids), set()
        self._completed_at = self._outcome = None
        self.not_before = now + min(PAUSE_PER_READING * cost_s, RECHECK_MAX_S)
        if status.state is WorkflowState.UNKNOWN:
            self.batch_max = min(self.batch_max, UNKNOWN_BATCH_MAX)
            self.gives_up_at = min(
                self.gives_up_at, now + (LOST_S if self._was_known else MISSING_S)
            )
        else:
            self.gives_up_at, self._was_known = math.inf, True
        added = sorted(reading.link_ids - self.link_ids)[: LINK_IDS_MAX - len(self.link_ids)]
        if added:  # their runs have not been followed so far
            self.link_ids = self.link_ids.union(added)
            self.request_reading(Urgency.OUTDATED, now + RECHECK_S)
        for run in runs:
            self.add_run(run, now)
        is_stopping = self._is_canceled or status.state is WorkflowState.CANCELED
        # A merged call has no message, and gets its outcome without another run.
        has_merged = any(line.message_id is None for line in reading.waiting)
        if status.gaps or is_stopping or has_merged or not reading.open_ids:
            wait_s = min(max(RECHECK_S, (now - self._changed_at) / 2), RECHECK_MAX_S)
            self.request_reading(Urgency.OUTDATED, now + wait_s)
        self.request_reading(Urgency.ROUTINE, now + routine_s)

    # --- events ---------------------------------------------------------------------------

    def add_run(self, run: FollowedRun, now: float) -> None:
        """Account for a finished run that has or leads to one of `link_ids`."""
        if run.task == UNLOCK and run.state in (EndState.SUCCESS, EndState.RETRY):
            return
        if self._during_reading is not None:
            self._during_reading.append(run)
        reading, id = self._reading, run.task_id
        self._has_started |= run.state in (EndState.SUCCESS, EndState.RETRY)
        self._running = [step for step in self._running if step.task_id != id]
        if run.state is EndState.RETRY:
            return
        if run.state in FAILED:
            self._outcome = self._outcome or (WorkflowState.FAILED, now)
        elif run.state is EndState.SUCCESS and id == self._recorded_id:
            self._outcome = self._outcome or (WorkflowState.SUCCEEDED, now)
        if run.state is not EndState.SUCCESS or run.has_message:
            self._request_unless_reading(Urgency.ENDING, now)
        elif id in self.open_ids:
            self.open_ids.remove(id)
            self._succeeded.add(id)
            if not self.open_ids:
                self._complete(now)
            elif id == self._recorded_id and self._is_plain():
                self.request_reading(Urgency.ROUTINE, now + RECHECK_S)  # unless the others follow
            elif id == self._recorded_id:
                self._request_unless_reading(Urgency.ENDING, now)
        elif reading is None or id not in reading.step_ids:
            if reading is None or reading.status.total is None:
                self._succeeded.add(id)
            is_last = id == self._recorded_id or not run.has_followers
            self._request_unless_reading(Urgency.ENDING if is_last else Urgency.OUTDATED, now)

    def _request_unless_reading(self, urgency: Urgency, now: float) -> None:
        self._completed_at = None
        if self._during_reading is None:  # otherwise, the run is judged again afterward
            self.request_reading(urgency, now)

    def _complete(self, now: float) -> None:
        if self._is_plain():
            self._completed_at = now
            self.request_reading(Urgency.ROUTINE, now)
        else:
            self._request_unless_reading(Urgency.ENDING, now)

    def _is_plain(self) -> bool:
        """Return whether all steps are known, and nothing but success has happened to them."""
        if self._reading is None or self._during_reading is not None or self._is_canceled:
            return False
        status = self._reading.status
        return (
            status.state in (WorkflowState.QUEUED, WorkflowState.RUNNING)
            and status.total == status.done + len(self._succeeded) + len(self.open_ids)
            and not status.gaps
            and (self.due is None or self.due.urgency is Urgency.ROUTINE)
        )

    def note_canceled(self, now: float) -> None:
        if not self._is_canceled:
            self._is_canceled, self._changed_at, self._completed_at = True, now, None
            self._outcome = self._outcome or (WorkflowState.CANCELED, now)
            self.request_reading(Urgency.ENDING, now)

    def note_stopped(self, task_id: str, now: float) -> None:
        """Note that a step was revoked on its worker, which records no run until it is free."""
        if task_id not in self._stopped:
            self._stopped.add(task_id)
            self.request_reading(Urgency.ENDING, now)

    def set_running(self, steps: Iterable[RunningStep]) -> None:
        self._running = [step for step in steps if step.task_id in self.open_ids][:LISTED_MAX]
        self._has_started |= bool(self._running)

    # --- the status -----------------------------------------------------------------------

    def status(self, now: float) -> WorkflowStatus | None:
        """Return the current status, or None while the first reading is worth waiting for."""
        if self._reading is None:
            if now < self._created_at + FIRST_STATUS_S:
                return None
            state = self._advanced(WorkflowState.UNKNOWN, now)
            return WorkflowStatus(id=self.id, state=state, done=len(self._succeeded), gaps=[UNREAD])
        status = self._reading.status
        if status.is_finished:
            return status
        done = status.done + len(self._succeeded)
        if self._completed_at is not None and now >= self._completed_at + CONFIRM_S:
            state = WorkflowState.SUCCEEDED
            return replace(status, state=state, done=done, is_finished=True, running=[])
        state = self._advanced(status.state, now)
        return replace(status, state=state, done=done, running=self._running)

    def _advanced(self, state: WorkflowState, now: float) -> WorkflowState:
        """Return the state that the events show, because busy nodes can delay a reading."""
        if state not in (WorkflowState.UNKNOWN, WorkflowState.QUEUED, WorkflowState.RUNNING):
            return state
        if self._outcome is not None and now >= self._outcome[1] + CONFIRM_S:
            return self._outcome[0]
        is_doubted = state is WorkflowState.UNKNOWN and self._reading is not None
        return WorkflowState.RUNNING if self._has_started and not is_doubted else state
