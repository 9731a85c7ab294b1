"""Actions that revoke Celery tasks, cancel workflows and delete results."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Annotated, Final, NamedTuple

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from broker.actions.action import Action, DoneView, Plan, Report
from broker.actions.fields import ONLY_HTTP, InCommand
from broker.actions.messages_as_text import not_found_text
from broker.actions.task_ids import checked_id, intended_ids, without_blanks
from broker.actions.tasks.pauses import set_aside_hint
from broker.errors import CancellationUnconfirmed, NotFound
from broker.text.formatting import count_text, counted_names_text
from broker.wire.access import Role
from broker.wire.task_ends import RESULT_KEY
lazy from broker.actions.tasks.open_workflows import around_ids, behind_ids
lazy from broker.client import Client
lazy from broker.client.queues.removals import RemovalCheck, unfinalized_lines
lazy from broker.tasks import cancel
lazy from broker.tasks.cancellations import canceled_among
lazy from broker.tasks.repair.retry import stored_states
lazy from broker.tasks.repair.revocable import preview_revocation
lazy from broker.tasks.repair.waiting_links import WaitingLinks
lazy from broker.tasks.workflow.views import TaskLine

REQUEST_WAIT_S: Final = 10.0
"""How long an HTTP request, which occupies one of a node's few threads, waits for the workers."""
LISTED_MAX: Final = 5
"""Maximum number of workflows, and of task names, in a line of text."""
CANCEL_EFFECT: Final = (
    "no further step starts and no errback runs; running steps finish, and a canceled workflow "
    "cannot be retried"
)


class CanceledWorkflow(msgspec.Struct, frozen=True):
    """A workflow, with its steps as they were just before the cancellation."""

    id: str
    waiting: dict[str, int]  #: number of steps that were sent but had not started, by task name
    running: dict[str, int]  #: the same for those that are left to finish
    others: list[str] = []  #: workflows that its steps have sent, which continue; not in a dry run


class RevokedView(msgspec.Struct, frozen=True):
    """The result of revoking tasks."""

    removed: int  #: waiting messages that were removed, including those of `workflows`
    marked: int  #: in-flight messages, which are dropped if they are requeued
    dry_run: bool
    unfinished: list[str] = []  #: in a dry run, the tasks that may still run, unlike dead letters
    not_found: list[str] = []  #: IDs that are unknown or finished, or unsent and not a last step
    unfinalized: int = 0  #: removed tasks that the full cluster may discard, which stay PENDING
    incomplete: bool = False  #: `not_found` or `warnings` is not empty, or `unfinalized` is not 0
    workflows: list[CanceledWorkflow] = []  #: the workflows that were canceled
    unconfirmed: list[str] = []  #: workers that may still start their steps; repeat the request
    warnings: list[str] = []  #: what may have been left undone, and why
    finished: list[str] = []  #: those of `not_found` that are known to have finished
    already_canceled: list[str] = []  #: workflows that had been canceled, and have no steps left


class _Targets(NamedTuple):
    tasks: list[str]
    steps: list[str]  #: further tasks, which the cancellation of their workflow revokes
    workflows: list[CanceledWorkflow]
    not_found: list[str]
    warnings: list[str]
    finished: list[str]
    already_canceled: list[str]


class RevokeTasks(Action, dict=True):
    """Revoke tasks by removing their waiting messages from all queues, or cancel workflows.

    A worker discards a task that it has reserved. A running task continues, but is dropped if it is
    requeued; to stop it, use `raftmq task terminate`. A chord fails if one of its parts is revoked,
    and calls its errbacks; `raftmq task dismiss` avoids that.

    The ID of a group, or of a last step that has not been sent yet, cancels its workflow: no
    further step starts, and no errback runs. `delay()` returns such an ID for a chain, group or
    chord. Exits with 1 if an ID is unknown or has finished, or if a worker does not confirm a
    cancellation.
    """

    command = "task revoke"
    method = "POST"
    path = "/tasks/revoke"
    role = Role.APP
    asks = True
    operation_name = "revokeTasks"
    body_name = "Revocation"
    record = "revoke tasks"
    counted = ("removed", "marked")
    identified = ("workflows",)

    task_ids: Annotated[tuple[str, ...], InCommand(name="ids", is_lines=True)]
    vhost: Annotated[str, ONLY_HTTP] = "/"
    dry_run: Annotated[bool, ONLY_HTTP] = False
    workflow: Annotated[
        bool, Meta(description="Cancel the whole workflow of each ID, which may be any step's.")
    ] = False

    def __post_init__(self) -> None:
        self.task_ids = without_blanks(self.task_ids)
        self._planned: set[str] = set()  #: workflows, whose last steps may be sent during a prompt

    def plan(self, client: Client) -> Plan:
        targets = self._targets(client)
        self._planned = {each.id for each in targets.workflows}
        seen = preview_revocation(client, targets.tasks)
        view = _view(targets, seen.removed, seen.marked, dry_run=True)
        shown, left = _shown(view), _left_lines(view)
        if not (seen.removed or seen.marked or targets.workflows):
            if hint := set_aside_hint(client, self.task_ids):
                raise NotFound(f"`raftmq task revoke` takes task IDs, not names. {hint}")
            text = "nothing to revoke: no queued or running task has these IDs or leads to them"
            return Plan(text, shown, is_noop=True, notes=(*left,), is_incomplete=view.incomplete)
        changes, cautions = [], left
        if seen.removed or seen.marked:
            counts = f"{seen.removed} waiting, {seen.marked} in flight"
            changes.append(f"revoke {count_text(len(targets.tasks), 'task')} ({counts})")
            links = WaitingLinks(client, seen.unfinished)
            cautions += link_lines("errbacks that will run", links.chord_errbacks(), links.unknown)
        if targets.workflows:
            changes.append(f"cancel {count_text(len(targets.workflows), 'workflow')}")
            cautions += (*_workflow_lines(targets.workflows), CANCEL_EFFECT)
        return Plan(" and ".join(changes), shown, cautions=tuple(cautions))

    def _targets(self, client: Client) -> _Targets:
        ids = intended_ids(client, self.task_ids)
        if self.workflow:
            opened = around_ids(client, ids)
            tasks, absent = [], list(ids)
        else:
            traced = client.trace_tasks(ids).items()
            absent = [id for id, found in traced if not found or id in self._planned]
            opened = behind_ids(client, absent, self._planned)
            tasks = [id for id in ids if id not in opened.found]
        outermost = opened.outermost()
        covered = {id for each in outermost for id in each.step_ids} | opened.found.keys()
        queued = {step.task_id for each in outermost for step in (*each.waiting, *each.running)}
        steps = queued | covered.intersection(absent)
        absent = [id for id in absent if id not in covered]
        states = stored_states(client, absent)
        canceled = canceled_among(client, absent) if absent else {}
        missing = [id for id in absent if states.get(id) != "REVOKED" and id not in canceled]
        workflows = [
            CanceledWorkflow(each.status.id, _names(each.waiting), _names(each.running))
            for each in outermost
        ]
        warnings = opened.warnings("add --workflow to cancel all steps") if missing else []
        others = [id for id in tasks if id not in steps]
        return _Targets(
            tasks=others,
            steps=[id for id in tasks if id in steps],
            workflows=workflows,
            not_found=missing,
            warnings=warnings,
            finished=sorted(set(opened.finished).intersection(missing)),
            already_canceled=list(canceled),
        )

    def act(self, client: Client) -> RevokedView:
        if not self.dry_run:
            return self._revoke(client, REQUEST_WAIT_S)
        targets = self._targets(client)
        seen = preview_revocation(client, targets.tasks)
        view = _view(targets, seen.removed, seen.marked, dry_run=True)
        return replace(view, unfinished=seen.unfinished)

    def act_for_cli(self, client: Client) -> RevokedView:
        return self._revoke(client, cancel.TIMEOUT_S)

    def _revoke(self, client: Client, wait_s: float) -> RevokedView:
        targets, check, unconfirmed = self._targets(client), RemovalCheck(client), []
        # First, so that revoking a task of one of these workflows calls no errback.
        try:
            ids = [each.id for each in targets.workflows]
            for at, done in enumerate(cancel.cancel_workflows(client, ids, timeout=wait_s)):
                targets.workflows[at] = replace(targets.workflows[at], others=done.other_workflows)
        except CancellationUnconfirmed as error:
            unconfirmed = error.workers
            targets.warnings.append(str(error))
            targets.tasks.extend(targets.steps)
        revoked = client.revoke_tasks(targets.tasks)
        view = _view(targets, revoked.removed, revoked.marked, dry_run=False)
        if unconfirmed:  # their steps are still queued
            view = replace(view, removed=revoked.removed, marked=revoked.marked)
        unfinalized = check.unfinalized() if view.removed else 0
        incomplete = view.incomplete or bool(unfinalized)
        return replace(
            view, unfinalized=unfinalized, unconfirmed=unconfirmed, incomplete=incomplete
        )

    def report(self, client: Client, answer: RevokedView) -> Report:
        held = f"marked {answer.marked} in flight as revoked"
        lines = [f"removed {count_text(answer.removed, 'waiting message')}, {held}"]
        if answer.workflows:
            canceled = f"canceled {count_text(len(answer.workflows), 'workflow')}"
            lines = [canceled, *_workflow_lines(answer.workflows), *lines]
        if others := [id for each in answer.workflows for id in each.others]:
            sent = f"{count_text(len(others), 'other workflow')} that the steps have sent"
            lines.append(f"not canceled: {sent} ({_first(others)})")
        lines += _left_lines(answer)
        lines += unfinalized_lines(answer.unfinalized) if answer.unfinalized else ()
        emptied: dict[str, object] = {"workflows": []} if self._planned else {}
        return Report(lines, emptied | _shown(answer), answer.incomplete)


def _names(steps: Iterable[TaskLine]) -> dict[str, int]:
    return dict(Counter(each.task for each in steps).most_common())


def _view(targets: _Targets, removed: int, marked: int, *, dry_run: bool) -> RevokedView:
    return RevokedView(
        removed=removed + sum(sum(each.waiting.values()) for each in targets.workflows),
        marked=marked + sum(sum(each.running.values()) for each in targets.workflows),
        dry_run=dry_run,
        not_found=targets.not_found,
        incomplete=bool(targets.not_found or targets.warnings),
        workflows=targets.workflows,
        warnings=targets.warnings,
        finished=targets.finished,
        already_canceled=targets.already_canceled,
    )


def _shown(view: RevokedView) -> dict[str, object]:
    """Return the command's JSON output, which omits empty fields."""
    optional: tuple[str, ...] = ("not_found", "unfinalized", "workflows", "unconfirmed", "warnings")
    optional += ("finished", "already_canceled")
    shown = {name: value for name in optional if (value := getattr(view, name))}
    return {"removed": view.removed, "marked": view.marked, **shown}


def _first(texts: list[str]) -> str:
    return ", ".join(texts[:LISTED_MAX]) + (", ..." if texts[LISTED_MAX:] else "")


def _workflow_lines(workflows: list[CanceledWorkflow]) -> list[str]:
    lines = []
    for each in workflows[:LISTED_MAX]:
        steps = (("waiting", each.waiting), ("running", each.running))
        counts = (f"{how}: {counted_names_text(of, LISTED_MAX)}" for how, of in steps if of)
        lines.append("; ".join((f"workflow {each.id}", *counts)))
    more = len(workflows) - LISTED_MAX
    return lines + ([f"and {count_text(more, 'more workflow')}"] if more > 0 else [])


def _left_lines(view: RevokedView) -> list[str]:
    ended = {"already canceled": view.already_canceled, "already finished": view.finished}
    lines = [f"{label}: {_first(ids)}" for label, ids in ended.items() if ids]
    finished = set(view.finished)
    if unknown := [id for id in view.not_found if id not in finished]:
        lines.append(not_found_text(unknown))
    return [*lines, *view.warnings]


def link_lines(label: str, counts: Mapping[str, int], unknown: int) -> tuple[str, ...]:
    """List the names of linked tasks, and say if some messages could not be read."""
    names = (name if count == 1 else f"{name} ({count:,})" for name, count in counts.items())
    lines = [f"{label}: {', '.join(names)}"] if counts else []
    if unknown:
        tasks = count_text(unknown, "task")
        lines += [f"{label} are unknown for {tasks} with a large, compressed or non-JSON message"]
    return tuple(lines)


class ForgetTask(Action):
    """Delete a task's stored result.

    This applies to Celery applications that use RaftMQ as their result backend. A waiting or
    running task is not affected, and stores a new result when it finishes.
    """

    command = "task forget"
    method = "DELETE"
    path = "/tasks/{id}/result"
    role = Role.APP
    asks_for_vhost = True
    asks = True

    id: Annotated[str, InCommand(name="task_id")]

    def __post_init__(self) -> None:
        self.id = checked_id(self.id)

    def plan(self, client: Client) -> Plan:
        if client.results.get(f"{RESULT_KEY}{self.id}") is None:
            raise self._missing()
        return Plan(f"delete the result of task '{self.id}'", {"task_id": self.id})

    def act(self, client: Client) -> DoneView:
        if not client.results.delete(f"{RESULT_KEY}{self.id}"):
            raise self._missing()
        return DoneView()

    def report(self, client: Client, answer: DoneView) -> Report:
        return Report(f"deleted the result of task '{self.id}'")

    def _missing(self) -> NotFound:
        return NotFound(f"there is no result for task '{self.id}'")


ACTIONS: Final = (RevokeTasks, ForgetTask)
