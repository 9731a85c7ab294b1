"""The action that removes tasks without any consequence, because they need not run."""

from collections import Counter
from functools import partial
from typing import Annotated, Final, NamedTuple

import msgspec
from msgspec import Meta

from broker.actions.action import Action, Plan, Report
from broker.actions.fields import ONLY_HTTP, InCommand
from broker.actions.messages_as_text import not_found_text
from broker.actions.shell_words import command_line
from broker.actions.task_ids import intended_ids, without_blanks
from broker.actions.tasks.retry_as_text import awaiting_worker_lines
from broker.actions.tasks.revoke import link_lines
from broker.errors import ConfigError, PreconditionFailed
from broker.tasks.model.headers import listed_task_name
from broker.text.formatting import count_text, counted_names_text, excerpt
from broker.wire import queues as wire
from broker.wire.access import Role
from broker.wire.queues import LOST_OUTCOME, LOST_TASKS
from broker.wire.tasks import TaskFilter, matches_task_name
lazy from broker.actions.tasks.open_workflows import behind_ids, named_in_queues
lazy from broker.client import Client
lazy from broker.client.queues.statuses import own_queues
lazy from broker.client.session.checks import chunked
lazy from broker.tasks.repair.kept import queues_of_unkept
lazy from broker.tasks.repair.waiting_links import WaitingLinks
lazy from broker.tasks.selection import Selection, messages_in

NAMES_SHOWN: Final = 5
_SUCCESSORS: Final = "steps that will never run"


class _LostTask(NamedTuple):
    id: int  #: of its message
    task_id: str
    task: str


class _Chosen(NamedTuple):
    task_ids: tuple[str, ...]
    workflow_ids: list[str]  #: the given IDs that stand for some of those tasks
    warnings: list[str]


class DismissedView(msgspec.Struct, frozen=True, kw_only=True):
    """The result of dismissing tasks."""

    removed: int  #: waiting messages that were removed
    in_flight: int  #: messages that were kept, because a worker has them
    dry_run: bool
    successors: dict[str, int]  #: how many steps of each name will not run
    unknown: int  #: tasks whose successors could not be read
    not_found: list[str]  #: IDs that have no message, and that no message leads to
    incomplete: bool  #: `in_flight` is not 0, or one of the lists is not empty
    lost: dict[str, int] = {}  #: the part of `removed` that was kept in `celery.lost`, by task name
    through: str = ""  #: with `lost`, pass this after a dry run to dismiss no additional tasks
    awaiting_worker: list[str] = []  #: queues with lost tasks that a worker has yet to keep
    warnings: list[str] = []  #: what may have been left undone, and why


class DismissTasks(Action):
    """Remove lost tasks that need no retry, or waiting tasks that have already finished.

    Select tasks by ID, as after restoring a backup, or those in celery.lost with --lost. The ID
    that `delay()` has returned for a chain, group or chord selects its waiting steps.

    Unlike with a revocation, no errback runs, no stored result changes, and the history records
    nothing. The steps that follow these tasks never run. Their dead letters and the calls that were
    merged into them go too. A task that a worker has received cannot be dismissed. Exits with 1
    if a task is left, or if an ID has none.
    """

    command = "task dismiss"
    method = "POST"
    path = "/tasks/dismiss"
    role = Role.APP
    asks = True
    operation_name = "dismissTasks"
    record = "dismiss tasks"
    counted = ("removed",)
    filter_fields = ("task",)

    task_ids: Annotated[
        tuple[str, ...], InCommand(name="ids", is_lines=True), Meta(description="IDs of the tasks.")
    ] = ()
    lost: Annotated[
        bool, Meta(description="Only tasks that are kept in celery.lost; without IDs, all of them.")
    ] = False
    task: Annotated[
        str,
        Meta(description="Only the lost tasks with this full or short name."),
        InCommand(metavar="NAME"),
    ] = ""
    through: Annotated[
        str,
        Meta(description="With `lost`, the `through` of a dry run.", pattern="^[0-9]{0,20}$"),
        ONLY_HTTP,
    ] = ""
    force: Annotated[
        bool,
        Meta(
            description="Also dismiss only some parts of a chord, which then never ends, or a lost "
            "task that no worker has finalized, which then stays PENDING."
        ),
    ] = False
    vhost: Annotated[str, ONLY_HTTP] = "/"
    dry_run: Annotated[bool, ONLY_HTTP] = False

    def __post_init__(self) -> None:
        self.task_ids = without_blanks(self.task_ids)
        if not (self.task_ids or self.lost):
            raise ConfigError("specify task IDs, or select the lost tasks with --lost")
        if (self.task or self.through) and not self.lost:
            raise ConfigError("task and through apply only to lost tasks: add --lost")
        if self.task.isspace():
            raise ConfigError("task is blank: specify a value or omit it")

    def plan(self, client: Client) -> Plan:
        seen = self._preview(client, self._select(client))
        shown = msgspec.structs.asdict(seen)
        if self.lost and not seen.removed:
            text = f"nothing to dismiss: no task in {LOST_TASKS} matches"
            notes = tuple(awaiting_worker_lines(seen.awaiting_worker))
            return Plan(text, shown, is_noop=True, notes=notes, is_incomplete=seen.incomplete)
        if self.lost or (seen.lost and sum(seen.lost.values()) == seen.removed + seen.in_flight):
            # Spare the tasks that are lost or sent again during the confirmation prompt.
            self.lost, self.through = True, seen.through
            text = f"dismiss {count_text(seen.removed, 'lost task')}"
            return Plan(text, shown, cautions=_consequences(seen))
        if not seen.removed:
            text = "nothing to dismiss: these tasks have no waiting messages"
            missing = [not_found_text(seen.not_found)] if seen.not_found else []
            notes = (*_in_flight_lines(seen), *missing, *seen.warnings)
            return Plan(text, shown, is_noop=True, notes=notes, is_incomplete=seen.incomplete)
        text = f"dismiss {count_text(seen.removed, 'waiting message')}"
        return Plan(text, shown, cautions=_consequences(seen))

    def _select(self, client: Client) -> _Chosen:
        """Trim the IDs, and replace those of workflows with the IDs of their steps."""
        self.task_ids = intended_ids(client, self.task_ids)
        traced = {} if self.lost else client.trace_tasks(self.task_ids)
        opened = behind_ids(client, [id for id, found in traced.items() if not found])
        steps = {
            id: [step.task_id for step in (*each.waiting, *each.running)]
            for id, each in opened.found.items()
        }
        ids = dict.fromkeys(step for id in self.task_ids for step in steps.get(id) or (id,))
        warnings = opened.warnings("to dismiss all steps, pass the ID that `delay()` has returned")
        return _Chosen(tuple(ids), list(opened.found), warnings)

    def _lost_messages(self, client: Client) -> list[_LostTask]:
        ids: tuple[int, ...] = ()
        if self.task_ids:
            places = client.find_tasks(self.task_ids).values()
            ids = tuple(each.id for own in places for each in own if each.queue == LOST_TASKS)
            if not ids:
                return []
        chosen = Selection(LOST_TASKS, ids=ids, through=int(self.through) if self.through else None)
        found = (
            _LostTask(each.id, each.task_id, listed_task_name(each.headers))
            for each in messages_in(client, chosen)
        )
        return [each for each in found if matches_task_name(each.task, self.task.strip() or "*")]

    def _find_lost(self, client: Client) -> tuple[list[int], DismissedView]:
        """Return the IDs of the selected messages in `celery.lost`, and their summary."""
        from broker.tasks.repair.kept import awaiting_worker

        # Before the search, so that it finds a task that is kept in the meantime.
        unkept = awaiting_worker(client, TaskFilter(task=self.task.strip())) if self.lost else []
        messages = self._lost_messages(client)
        found, wanted = {each.task_id for each in messages}, set(self.task_ids)
        unkept = [
            each
            for each in unkept
            if each.full_id not in found and (not wanted or each.full_id in wanted)
        ]
        found |= {each.full_id for each in unkept}
        missing = [id for id in self.task_ids if id not in found]
        return [each.id for each in messages], DismissedView(
            removed=len(messages),
            in_flight=0,
            dry_run=True,
            successors={},
            unknown=0,
            not_found=missing,
            incomplete=bool(missing or unkept),
            lost=dict(Counter(each.task for each in messages).most_common()),
            through=str(max((each.id for each in messages), default=0)),
            awaiting_worker=sorted({each.origin for each in unkept}),
        )

    def _preview(self, client: Client, chosen: _Chosen) -> DismissedView:
        _, lost = self._find_lost(client)
        if self.lost:
            return lost
        if not self.force:
            _check_finalized(client, chosen.task_ids)
        links = WaitingLinks(client, chosen.task_ids)
        if not self.force and (chords := links.partly_selected_chords()):
            group, body = next(iter(chords.items()))
            others = f" and {count_text(len(chords) - 1, 'other chord')}" if len(chords) > 1 else ""
            raise PreconditionFailed(
                f"only some unfinished parts of the chord of {excerpt(body or 'a task', 120)}"
                f"{others} are selected. The other parts would run, but "
                f"never the body. Select them too (`{command_line('task show', group)}` lists "
                "them), or confirm this with --force"
            )
        traced = client.trace_tasks(chosen.task_ids)
        states = {(each.queue, each.id): each.state for found in traced.values() for each in found}
        in_flight = sum(state in ("checked_out", "departing") for state in states.values())
        missing = [id for id, found in traced.items() if not found]
        return DismissedView(
            removed=len(states) - in_flight,
            in_flight=in_flight,
            dry_run=True,
            successors=links.successors(),
            unknown=links.unknown,
            not_found=missing,
            incomplete=bool(in_flight or missing or chosen.warnings),
            lost=lost.lost,
            through=lost.through,
            warnings=chosen.warnings,
        )

    def act(self, client: Client) -> DismissedView:
        chosen = self._select(client)
        if self.lost and not self.dry_run:
            ids, seen = self._find_lost(client)
            removed = client.remove_messages(LOST_TASKS, ids) if ids else 0
            return msgspec.structs.replace(seen, removed=removed, dry_run=False)
        seen = self._preview(client, chosen)
        if self.dry_run:
            return seen
        removed = sum(
            client.call(partial(wire.DismissTasks, keys=keys), None)
            for keys in chunked(map(wire.task_key, chosen.task_ids), wire.REVOKED_MAX)
        )
        in_flight = sum(map(len, client.find_tasks(chosen.task_ids).values()))
        warnings = list(seen.warnings)
        # A step may have finished meanwhile, and sent the next one.
        if left := named_in_queues(client, chosen.workflow_ids)[0]:
            workflows = count_text(len(left), "workflow")
            warnings.append(f"steps are left in {workflows}; `raftmq task revoke` cancels one")
        incomplete = bool(in_flight or seen.not_found or warnings)
        return msgspec.structs.replace(
            seen,
            removed=removed,
            in_flight=in_flight,
            dry_run=False,
            incomplete=incomplete,
            warnings=warnings,
        )

    def report(self, client: Client, answer: DismissedView) -> Report:
        noun = "lost task" if self.lost else "waiting message"
        lines = f"dismissed {count_text(answer.removed, noun)}", *_consequences(answer)
        return Report(lines, msgspec.structs.asdict(answer), answer.incomplete)


def _check_finalized(client: Client, task_ids: tuple[str, ...]) -> None:
    """Reject a lost task that would stay PENDING, unless a pause delays its finalization.

    That is how an operator keeps a restored task that has since finished from failing.
    """
    for name in queues_of_unkept(client, task_ids):
        if not any(each.is_paused for each in own_queues(client, name)):
            (line,) = awaiting_worker_lines([name])
            raise PreconditionFailed(f"{line}. With --force, it is dismissed but stays PENDING")


def _consequences(seen: DismissedView) -> tuple[str, ...]:
    lines = [*link_lines(_SUCCESSORS, seen.successors, seen.unknown), *_in_flight_lines(seen)]
    if seen.lost:
        lines.append(f"lost: {counted_names_text(seen.lost, NAMES_SHOWN)}. {LOST_OUTCOME}")
    if seen.not_found:
        lines.append(not_found_text(seen.not_found))
    return (*lines, *awaiting_worker_lines(seen.awaiting_worker), *seen.warnings)


def _in_flight_lines(seen: DismissedView) -> tuple[str, ...]:
    text = f"{count_text(seen.in_flight, 'message')} in flight cannot be dismissed"
    return (text,) if seen.in_flight else ()


ACTIONS: Final = (DismissTasks,)
