"""Actions that revoke Celery tasks and delete their results."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from broker.actions.action import Action, DoneView, Plan, Report
from broker.actions.fields import ONLY_HTTP, InCommand
from broker.actions.tasks.pauses import set_aside_hint
from broker.errors import NotFound
from broker.wire.access import Role
from broker.wire.status import count_text
from broker.wire.task_ends import RESULT_KEY

if TYPE_CHECKING:
    from broker.client import Client


class RevokedView(msgspec.Struct, frozen=True):
    """The result of revoking tasks."""

    removed: int  #: waiting messages that were removed
    marked: int  #: in-flight messages, which are dropped if they are requeued
    dry_run: bool
    unfinished: list[str] = []  #: in a dry run, the tasks that may still run, unlike dead letters


class RevokeTasks(Action):
    """Revoke tasks by removing their waiting messages from all queues.

    A worker discards a task that it has reserved. A running task continues, but is dropped if it is
    requeued; to stop it, use `raftmq task terminate`. A chord fails if one of its parts is revoked,
    and calls its errbacks; `raftmq task dismiss` avoids that.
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

    task_ids: Annotated[tuple[str, ...], InCommand(name="ids")]
    vhost: Annotated[str, ONLY_HTTP] = "/"
    dry_run: Annotated[bool, ONLY_HTTP] = False

    def plan(self, client: Client) -> Plan:
        from broker.client.tasks.revocable import preview_revocation
        from broker.client.tasks.waiting_links import WaitingLinks

        seen = preview_revocation(client, self.task_ids)
        shown = {"removed": seen.removed, "marked": seen.marked}
        if not seen.removed and not seen.marked:
            if hint := set_aside_hint(client, self.task_ids):
                raise NotFound(f"`raftmq task revoke` takes task IDs, not names. {hint}")
            nothing = "nothing to revoke: these tasks have no queued or in-flight messages"
            return Plan(nothing, shown, is_noop=True)
        tasks = "1 task" if len(self.task_ids) == 1 else f"{len(self.task_ids):,} tasks"
        counts = f"{seen.removed} waiting, {seen.marked} in flight"
        links = WaitingLinks(client, seen.unfinished)
        cautions = link_lines("errbacks that will run", links.chord_errbacks(), links.unknown)
        return Plan(f"revoke {tasks} ({counts})", shown, cautions=cautions)

    def act(self, client: Client) -> RevokedView:
        from broker.client.tasks.revocable import preview_revocation

        if self.dry_run:
            return RevokedView(**preview_revocation(client, self.task_ids)._asdict(), dry_run=True)
        return RevokedView(*client.revoke_tasks(self.task_ids), dry_run=False)

    def report(self, client: Client, answer: RevokedView) -> Report:
        held = f"marked {answer.marked} in flight as revoked"
        shown = {"removed": answer.removed, "marked": answer.marked}
        return Report(f"removed {count_text(answer.removed, 'waiting message')}, {held}", shown)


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
