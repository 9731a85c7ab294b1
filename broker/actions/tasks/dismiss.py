"""The action that removes tasks without any consequence, because they have finished elsewhere."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Annotated, Final

import msgspec
from msgspec import Meta

from broker.actions.action import Action, Plan, Report
from broker.actions.fields import ONLY_HTTP, InCommand
from broker.actions.messages_as_text import not_found_text
from broker.actions.shell_words import command_line
from broker.actions.tasks.revoke import link_lines
from broker.errors import PreconditionFailed
from broker.wire import queues as wire
from broker.wire.access import Role
from broker.wire.status import count_text, excerpt

if TYPE_CHECKING:
    from broker.client import Client

_SUCCESSORS: Final = "steps that will never run"


class DismissedView(msgspec.Struct, frozen=True, kw_only=True):
    """The result of dismissing tasks."""

    removed: int  #: waiting messages that were removed
    in_flight: int  #: messages that were kept, because a worker has them
    dry_run: bool
    successors: dict[str, int]  #: how many steps of each name will not run
    unknown: int  #: tasks whose successors could not be read
    not_found: list[str]  #: IDs that have no message
    incomplete: bool  #: `in_flight` is not 0


class DismissTasks(Action):
    """Remove waiting tasks that have already finished, as after restoring a backup.

    Unlike with a revocation, no errback runs, no stored result changes, and the history records
    nothing. The steps that follow these tasks never run. Their dead letters and the calls that were
    merged into them go too. Lost tasks can be dismissed, but not those that a worker has received.
    """

    command = "task dismiss"
    method = "POST"
    path = "/tasks/dismiss"
    role = Role.APP
    asks = True
    operation_name = "dismissTasks"
    record = "dismiss tasks"
    counted = ("removed",)

    task_ids: Annotated[
        tuple[str, ...], InCommand(name="ids"), Meta(description="IDs of the finished tasks.")
    ]
    force: Annotated[
        bool, Meta(description="Also dismiss only some parts of a chord, which then never ends.")
    ] = False
    vhost: Annotated[str, ONLY_HTTP] = "/"
    dry_run: Annotated[bool, ONLY_HTTP] = False

    def plan(self, client: Client) -> Plan:
        seen = self._preview(client)
        shown = msgspec.structs.asdict(seen)
        if not seen.removed:
            text = "nothing to dismiss: these tasks have no waiting messages"
            notes = _in_flight_lines(seen)
            return Plan(text, shown, is_noop=True, notes=notes, is_incomplete=seen.incomplete)
        text = f"dismiss {count_text(seen.removed, 'waiting message')}"
        return Plan(text, shown, cautions=_consequences(seen))

    def _preview(self, client: Client) -> DismissedView:
        from broker.client.tasks.waiting_links import WaitingLinks

        links = WaitingLinks(client, self.task_ids)
        if not self.force and (chords := links.partly_selected_chords()):
            group, body = next(iter(chords.items()))
            others = f" and {count_text(len(chords) - 1, 'other chord')}" if len(chords) > 1 else ""
            raise PreconditionFailed(
                f"only some unfinished parts of the chord of {excerpt(body or 'a task', 120)}"
                f"{others} are selected. The other parts would run, but "
                f"never the body. Select them too (`{command_line('task show', group)}` lists "
                "them), or confirm this with --force"
            )
        traced = client.trace_tasks(self.task_ids)
        states = {(each.queue, each.id): each.state for found in traced.values() for each in found}
        in_flight = sum(state in ("checked_out", "departing") for state in states.values())
        return DismissedView(
            removed=len(states) - in_flight,
            in_flight=in_flight,
            dry_run=True,
            successors=links.successors(),
            unknown=links.unknown,
            not_found=[id for id, found in traced.items() if not found],
            incomplete=bool(in_flight),
        )

    def act(self, client: Client) -> DismissedView:
        from broker.client.session.checks import chunked

        seen = self._preview(client)
        if self.dry_run:
            return seen
        removed = sum(
            client.call(partial(wire.DismissTasks, keys=keys), None)
            for keys in chunked(map(wire.task_key, self.task_ids), wire.REVOKED_MAX)
        )
        in_flight = sum(map(len, client.find_tasks(self.task_ids).values()))
        return msgspec.structs.replace(
            seen, removed=removed, in_flight=in_flight, dry_run=False, incomplete=bool(in_flight)
        )

    def report(self, client: Client, answer: DismissedView) -> Report:
        lines = f"dismissed {count_text(answer.removed, 'waiting message')}"
        text = "\n".join((lines, *_consequences(answer)))
        return Report(text, msgspec.structs.asdict(answer), answer.incomplete)


def _consequences(seen: DismissedView) -> tuple[str, ...]:
    lines = [*link_lines(_SUCCESSORS, seen.successors, seen.unknown), *_in_flight_lines(seen)]
    if seen.not_found:
        lines.append(not_found_text(seen.not_found))
    return tuple(lines)


def _in_flight_lines(seen: DismissedView) -> tuple[str, ...]:
    text = f"{count_text(seen.in_flight, 'message')} in flight cannot be dismissed"
    return (text,) if seen.in_flight else ()


ACTIONS: Final = (DismissTasks,)
