"""Reports the steps that follow an unfinished or failed task, and the effect of retrying it."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from broker.actions.tasks.timeline import views
from broker.actions.tasks.timeline.groups import GROUP
from broker.actions.tasks.timeline.history import HistoryReader, SearchBudget, is_valid_result_key
from broker.actions.tasks.timeline.queues import QueueReader
from broker.actions.tasks.timeline.steps import Layout, stages_of_followers
from broker.actions.tasks.timeline.traces import Trace, current_traces, json_of, was_sent
from broker.actions.tasks.timeline.views import Remainder, Step, TaskLine
from broker.client import Client
from broker.client.tasks.again import read_retry_note
from broker.client.tasks.retry_message import decode_kept_message, retry_id
from broker.task_model.chord_keys import CHORD_KEY, GROUP_KEY, REPAIR
from broker.wire.secret_arguments import NOT_KEPT
from broker.wire.task_ends import KEPT_BYTES_MAX, RETRIABLE, Follower
from broker.wire.tasks import TaskFilter

_STOPPED: Final = (*views.UNSUCCESSFUL, views.DEAD)
_PARTIAL: Final = (
    "The task's message is not stored or is not JSON, so the next steps omit the members of "
    "groups and chord headers, and the middle of a long chain."
)


class _Failure(NamedTuple):
    is_kept: bool  #: the history has the run's message
    links: Any  #: see `Trace.links`
    retried_as: str


class RemainderReader:
    """Reads the rest of one task's workflow."""

    def __init__(
        self, client: Client, past: HistoryReader, now: QueueReader, limits: SearchBudget
    ) -> None:
        self._client, self._past, self._now, self._limits = client, past, now, limits

    def read(self, task: TaskLine, traces: list[Trace], limit: int) -> Remainder | None:
        """Return the steps after a task, or None if it has none or has already passed them on.

        Args:
            traces: The task's runs and messages, oldest first.
            limit: Maximum number of steps, and of the tasks of each step.
        """
        is_stopped = task.state in _STOPPED
        followers = next((each.followers for each in reversed(traces) if each.followers), ())
        links = next((each.links for each in reversed(traces) if each.links), None)
        if not (followers or links) or (task.state in views.FINAL_STATES and not is_stopped):
            return None
        failure = self._failure(task.task_id) if is_stopped else None
        layout = Layout(links or (failure and failure.links))
        retried_as = failure.retried_as if failure else ""
        stages = layout.stages or stages_of_followers(followers)
        if not stages:
            return None
        if not layout.stages:
            self._limits.note_gap(_PARTIAL)
        elif not layout.is_complete:
            self._limits.note_gap("The most deeply nested of the next steps are not shown.")
        steps = [Step(each.kind, each.tasks[:limit], len(each.tasks)) for each in stages[:limit]]
        continues, sentence = None, ""
        if is_stopped:
            self._update_states(steps, task)
            is_dead = any(each.line.state == views.DEAD for each in traces)
            if not retried_as and all(each.state == views.NOT_SENT for each in steps[0].tasks):
                continues, sentence = self._outlook(task, followers, failure, is_dead)
        return Remainder(
            steps=steps,
            step_count=len(stages),
            is_complete=bool(layout.stages) and layout.is_complete,
            is_stopped=is_stopped,
            retry_continues=continues,
            retried_as=retried_as,
            sentence=sentence,
        )

    def _failure(self, id: str) -> _Failure | None:
        """Return a task's last failed run, or None if the history has none."""
        if not self._past.is_kept:
            return None
        for run, kept in self._client.tasks.kept(TaskFilter(task_id=id, states=RETRIABLE)):
            content, note = decode_kept_message(kept), read_retry_note(self._client, retry_id(run))
            body = json_of(content.body if content else None, tuple[Any, Any, Any])
            return _Failure(content is not None, body and body[2], note.task_id if note else "")
        return None

    def _update_states(self, steps: list[Step], task: TaskLine) -> None:
        """Fill in the tasks that have been sent since. A retry does not change their IDs."""
        for step in steps:
            for at, unsent in enumerate(step.tasks):
                if self._limits.is_exhausted():
                    self._limits.note_gap("Some of the next steps may have been sent since.")
                    return
                id = unsent.task_id
                wanted = TaskFilter(task_id=id, since_ms=task.begun_ms or task.sent_ms or 0)
                traces = (self._now.find([id]) or self._past.runs(wanted, 1).traces) if id else []
                if was_sent(traces):
                    step.tasks[at] = current_traces(traces)[id].line
                elif not at:
                    return  # Celery sends the steps in order

    def _outlook(
        self,
        task: TaskLine,
        followers: tuple[Follower, ...],
        failure: _Failure | None,
        is_dead: bool,
    ) -> tuple[bool | None, str]:
        """Return whether a retry will send the next steps, if that is known, and the reason."""
        if failure is None or not failure.is_kept:
            if failure is None and task.state != "revoked":
                return None, ""  # for example, a lost task that no worker has finalized yet
            sentence = f"A retry will not continue the workflow, because {_why_not_kept(task)}."
            return False, sentence + (" Its dead letter has the next steps." if is_dead else "")
        if not (body := _enclosing_body(task, followers)):
            return True, "A retry continues the chain: the next steps run once this one succeeds."
        is_part = body.header_id == task.group_id
        obstacle = self._repair_obstacle(body)
        if not obstacle and not is_part and not failure.links:
            obstacle = "a part that is a chain must use uncompressed JSON"
        start = "A retry" if is_part else "A retry continues the chain. It"
        if obstacle:
            return False, f"{start} will not run the chord body, because {obstacle}."
        return True, f"{start} repairs the chord: its body runs once every part has succeeded."

    def _repair_obstacle(self, body: Follower) -> str:
        """Return why a chord cannot be repaired, or ""."""
        results, key = self._client.results, CHORD_KEY + body.header_id
        is_valid = is_valid_result_key(GROUP_KEY + body.header_id + REPAIR)
        if not is_valid or (progress := results.chord_progress(key)) is None:
            return "RaftMQ's result backend does not have the chord (unless under global_keyprefix)"
        if body.task == GROUP:
            return "the body is a group"
        if results.get(GROUP_KEY + body.header_id) is not None:
            return "the chord's header contains groups"
        if progress.ended and results.chord_progress(key + REPAIR) is None:
            return "the chord's parts have expired or were erased"
        return ""


def _enclosing_body(task: TaskLine, followers: tuple[Follower, ...]) -> Follower | None:
    """Return the body of the chord that a task or its chain is a part of."""
    groups = {task.group_id}
    for each in followers:
        if each.header_id and each.header_id in groups:
            return each
        if each.group_id != each.header_id:
            groups.add(each.group_id)
    return None


def _why_not_kept(task: TaskLine) -> str:
    if task.state == "revoked":
        return "the history does not store the messages of revoked tasks"
    if task.arguments == NOT_KEPT:
        return "keep_arguments=False applies to this task or a later one"
    return f"the history did not store the message (the limit is {KEPT_BYTES_MAX >> 10} KiB)"
