"""Reports the steps that follow an unfinished or failed task, and the effect of retrying it."""

from typing import Final

from msgspec.structs import replace

from broker.client import Client
from broker.tasks.cancellations import canceled_among
from broker.tasks.model.links import Links
from broker.tasks.model.status import Status
from broker.tasks.repair.retry import read_retry_note
from broker.tasks.repair.retry_effects import EffectReader
from broker.tasks.workflow import views
from broker.tasks.workflow.graph import enclosing_body
from broker.tasks.workflow.history import (
    Failure,
    HistoryReader,
    SearchBudget,
    read_failure,
)
from broker.tasks.workflow.queues import QueueReader
from broker.tasks.workflow.stage_views import STOPPING
from broker.tasks.workflow.steps import Layout, stages_of_followers
from broker.tasks.workflow.traces import Trace, current_traces, was_sent
from broker.tasks.workflow.views import Remainder, Step, TaskLine
from broker.text.secret_arguments import NOT_KEPT
from broker.wire.task_ends import KEPT_BYTES_MAX, Follower
from broker.wire.tasks import TaskFilter

_PARTIAL: Final = (
    "The task's message is not stored or is not JSON, so the next steps omit the members of "
    "groups and chord headers, and the middle of a long chain."
)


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
        is_stopped = task.state in STOPPING
        followers = next((each.followers for each in reversed(traces) if each.followers), ())
        links = next((each.links for each in reversed(traces) if each.links), None)
        if not (followers or links) or (task.state in views.FINAL_STATES and not is_stopped):
            return None
        failure = read_failure(self._client, replace(task, ended_ms=None)) if is_stopped else None
        note = failure and read_retry_note(self._client, failure.retry_id)
        layout, retried_as = (
            Layout(links or (failure and failure.embed)),
            note.task_id if note else "",
        )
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
            is_dead = any(each.line.state == Status.DEAD for each in traces)
            if canceled_among(self._client, set().union(*(each.ids for each in traces))):
                continues, sentence = False, "A canceled workflow cannot be retried."
            elif not retried_as and all(each.state == Status.NOT_SENT for each in steps[0].tasks):
                continues, sentence = self._outlook(task, followers, failure, is_dead)
                if continues and failure:
                    sentence += self._errback_caution(failure.links)
            elif not retried_as and steps[0].kind != views.BODY_STEP:
                sentence = "The next step was already sent. A retry would send it again."
        return Remainder(
            steps=steps,
            step_count=len(stages),
            is_complete=bool(layout.stages) and layout.is_complete,
            is_stopped=is_stopped,
            retry_continues=continues,
            retried_as=retried_as,
            sentence=sentence,
        )

    def _errback_caution(self, links: Links) -> str:
        effects = EffectReader(self._client).effects([links])
        if not (effects.errbacks or effects.unknown):
            return ""
        ran = effects.errback_status()
        return f" Its errbacks {ran} and may have undone the workflow, so it is skipped by default."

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
        failure: Failure | None,
        is_dead: bool,
    ) -> tuple[bool | None, str]:
        """Return whether a retry will send the next steps, if that is known, and the reason."""
        if failure is None or not failure.is_kept:
            if failure is None and task.state != Status.REVOKED:
                return None, ""  # for example, a lost task that no worker has finalized yet
            sentence = f"A retry will not continue the workflow, because {_why_not_kept(task)}."
            return False, sentence + (" Its dead letter has the next steps." if is_dead else "")
        links, body = failure.links, enclosing_body(task, followers)
        if body and links.is_opaque:
            links = Links(chord=body.header_id, body=Links(steps=(body.task,)))
        if warnings := EffectReader(self._client).effects([links]).warnings:
            return False, f"A retry will not complete the workflow: {warnings[0]}."
        if body is None:
            return True, "A retry continues the chain: the next steps run once this one succeeds."
        start = "A retry" if body.header_id == task.group_id else "A retry continues the chain. It"
        return True, f"{start} repairs the chord: its body runs once every part has succeeded."


def _why_not_kept(task: TaskLine) -> str:
    if task.state == Status.REVOKED:
        return "the history does not store the messages of revoked tasks"
    if task.arguments == NOT_KEPT:
        return "keep_arguments=False applies to this task or a later one"
    return f"its message exceeds the history's limit of {KEPT_BYTES_MAX >> 10} KiB, and is not kept"
