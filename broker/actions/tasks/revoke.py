"""Actions that revoke Celery tasks and delete their results."""

from collections.abc import Mapping
from typing import Annotated, Final

import msgspec

from broker.actions.action import Action, DoneView, Plan, Report
from broker.actions.fields import ONLY_HTTP, InCommand
from broker.actions.messages_as_text import not_found_text
from broker.actions.task_ids import checked_id
from broker.actions.tasks.pauses import set_aside_hint
from broker.errors import NotFound
from broker.text.formatting import count_text
from broker.wire.access import Role
from broker.wire.task_ends import RESULT_KEY
lazy from broker.client import Client
lazy from broker.client.queues.removals import RemovalCheck, unfinalized_lines
lazy from broker.tasks.repair.retry import stored_states
lazy from broker.tasks.repair.revocable import preview_revocation
lazy from broker.tasks.repair.waiting_links import WaitingLinks


class RevokedView(msgspec.Struct, frozen=True):
    """The result of revoking tasks."""

    removed: int  #: waiting messages that were removed
    marked: int  #: in-flight messages, which are dropped if they are requeued
    dry_run: bool
    unfinished: list[str] = []  #: in a dry run, the tasks that may still run, unlike dead letters
    not_found: list[str] = []  #: tasks without a message, which have finished or are not sent yet
    unfinalized: int = 0  #: removed tasks that the full cluster may discard, which stay PENDING
    incomplete: bool = False  #: `not_found` has tasks, or `unfinalized` is not 0


class RevokeTasks(Action):
    """Revoke tasks by removing their waiting messages from all queues.

    A worker discards a task that it has reserved. A running task continues, but is dropped if it is
    requeued; to stop it, use `raftmq task terminate`. A chord fails if one of its parts is revoked,
    and calls its errbacks; `raftmq task dismiss` avoids that. Exits with 1 if a task has no message
    to revoke, because it has finished or has not been sent yet.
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
        seen = preview_revocation(client, self.task_ids)
        shown: dict[str, object] = {"removed": seen.removed, "marked": seen.marked}
        if not seen.removed and not seen.marked:
            if hint := set_aside_hint(client, self.task_ids):
                raise NotFound(f"`raftmq task revoke` takes task IDs, not names. {hint}")
            nothing = "nothing to revoke: these tasks have no queued or in-flight messages"
            missing = self._not_found(client)
            shown |= {"not_found": missing} if missing else {}
            return Plan(nothing, shown, is_noop=True, is_incomplete=bool(missing))
        tasks = "1 task" if len(self.task_ids) == 1 else f"{len(self.task_ids):,} tasks"
        counts = f"{seen.removed} waiting, {seen.marked} in flight"
        links = WaitingLinks(client, seen.unfinished)
        cautions = link_lines("errbacks that will run", links.chord_errbacks(), links.unknown)
        return Plan(f"revoke {tasks} ({counts})", shown, cautions=cautions)

    def act(self, client: Client) -> RevokedView:
        missing, unfinalized = self._not_found(client), 0
        if self.dry_run:
            counts = preview_revocation(client, self.task_ids)._asdict()
        else:
            check = RemovalCheck(client)
            counts = client.revoke_tasks(self.task_ids)._asdict()
            unfinalized = check.unfinalized() if counts["removed"] else 0
        return RevokedView(
            **counts,
            dry_run=self.dry_run,
            not_found=missing,
            unfinalized=unfinalized,
            incomplete=bool(missing or unfinalized),
        )

    def _not_found(self, client: Client) -> list[str]:
        """Return the tasks that have no message, and are not known to be revoked already."""
        absent = [id for id, found in client.trace_tasks(self.task_ids).items() if not found]
        states = stored_states(client, absent)
        return [id for id in absent if states.get(id) != "REVOKED"]

    def report(self, client: Client, answer: RevokedView) -> Report:
        held = f"marked {answer.marked} in flight as revoked"
        shown: dict[str, object] = {"removed": answer.removed, "marked": answer.marked}
        lines = [f"removed {count_text(answer.removed, 'waiting message')}, {held}"]
        if answer.not_found:
            shown["not_found"] = answer.not_found
            lines.append(not_found_text(answer.not_found))
        if answer.unfinalized:
            shown["unfinalized"] = answer.unfinalized
            lines += unfinalized_lines(answer.unfinalized)
        return Report(lines, shown, answer.incomplete)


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
