"""Actions that pause and resume task names, and list and discard the calls that are set aside."""

from collections.abc import Collection, Iterator
from contextlib import suppress
from difflib import get_close_matches
from typing import Annotated, ClassVar, Final

import msgspec
from msgspec import Meta

from broker.actions.action import Action, Plan, ReadAction, Report
from broker.actions.fields import ONLY_HTTP, InCommand
from broker.actions.shell_words import command_line
from broker.errors import ConfigError, NotFound, Unavailable
from broker.health.set_aside import WaitingTask, waiting_tasks
from broker.system.clock import now_ms
from broker.tables import Columns, format_item_table
from broker.tasks.model.headers import listed_task_name
from broker.tasks.model.mapped_tasks import mapped_task_name
from broker.text.formatting import count_text, printable, timestamp_text
from broker.wire.access import Role
from broker.wire.key_limits import rate_of
from broker.wire.queues import LIMIT_MAX, MessageView
from broker.wire.rate_spellings import canonical_rate
from broker.wire.set_aside import PAUSED, WAIT_TEXTS
from broker.wire.task_ends import NAME_MAX
from broker.wire.tasks import matches_task_name
lazy from broker.actions.rehearsal import Rehearsal
lazy from broker.client import Client
lazy from broker.client.queues.removals import RemovalCheck, unfinalized_lines
lazy from broker.client.queues.statuses import own_queues
lazy from broker.tasks.selection import Selection, pages

KNOWN_MS: Final = 7 * 86_400_000
"""A name is known if its task has run within this period, which is all that statistics cover."""
NAMES_MAX: Final = 5
SAMPLED_MAX: Final = 20
"""Maximum number of pages of queued messages that are searched for a task name."""
_READY_CALLS_KEPT: Final = (
    "Any calls that no worker has reached yet stay queued; to remove them, run `raftmq queue purge "
    "QUEUE --task NAME`"
)
DISCARDED_MAX: Final = 100_000
"""Number of calls after which a discard stops, so that its request does not time out."""

TaskName = Annotated[str, Meta(description="The full or short task name.")]

WAITING: Final[Columns] = {
    "TASK": lambda each: each.task,
    "CALLS": lambda each: each.count,
    "STATE": lambda each: WAIT_TEXTS.get(each.state, each.state),
    "RATE": lambda each: each.rate or None,
    "SINCE": lambda each: each.since_ms and timestamp_text(each.since_ms),
    "BY": lambda each: each.by or None,
    "FAILS AT": lambda each: each.fails_ms and timestamp_text(each.fails_ms),
    "QUEUES": lambda each: ", ".join(each.queues) or None,
}


class TaskPaused(msgspec.Struct, frozen=True):
    """The result of pausing a task name."""

    task: str  #: the full name
    note: str  #: a warning if the name is unknown and may be mistyped; otherwise ""


class TaskResumed(msgspec.Struct, frozen=True):
    """The result of resuming a task name."""

    task: str  #: the full name
    calls: int  #: number of calls that were set aside


class TaskDiscarded(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of discarding the calls of a task name that are set aside."""

    task: str  #: the full name
    calls: int  #: number of calls that were removed, or that a dry run would remove
    remaining: int  #: number of calls that are still set aside; repeat the request to remove them
    incomplete: bool = False  #: `remaining` or `unfinalized` is not 0
    unfinalized: int = 0  #: removed tasks that the full cluster may discard, which stay PENDING


class PauseTask(Action):
    """Pause a task name in all queues, while other tasks continue.

    Its calls are accepted and set aside until you run `raftmq task resume`. Workers still run the
    calls that they have already received. NAME is the full or short name of a task that has run in
    the last week or is queued. To pause any other task, give its full name and --force.
    """

    command = "task pause"
    method = "POST"
    path = "/tasks/pause"
    role = Role.OPERATOR
    recorded: ClassVar[dict[str, bool]] = {"paused": True}

    name: TaskName
    force: Annotated[bool, Meta(description="Pause the name even if it is unknown.")] = False
    vhost: Annotated[str, ONLY_HTTP] = "/"
    dry_run: Annotated[bool, ONLY_HTTP] = False

    def __post_init__(self) -> None:
        self.name = _checked_name(self.name)

    def plan(self, client: Client) -> Plan:
        found = self._resolve(client)
        note = f" ({found.note})" if found.note else ""
        return Plan(printable(f"pause task '{found.task}'{note}"), msgspec.structs.asdict(found))

    def act(self, client: Client) -> TaskPaused:
        found = self._resolve(client)
        if self.dry_run:
            self.rehearse(client)
        else:
            client.pause_task(found.task)
        return found

    def rehearse(self, client: Client) -> None:
        rehearsal = Rehearsal(client, paused_tasks=client.paused_tasks())
        rehearsal.pause_task(self._resolve(client).task)

    def report(self, client: Client, answer: TaskPaused) -> Report:
        again = command_line("task resume", answer.task)
        lines = [f"task '{answer.task}' is paused: its calls wait until you run `{again}`"]
        lines += [f"warning: {answer.note}"] if answer.note else []
        return Report(lines, msgspec.structs.asdict(answer))

    def _resolve(self, client: Client) -> TaskPaused:
        known = known_task_names(client, self.name)
        if task := full_task_name(self.name, known):
            return TaskPaused(task, "")
        if "*" in self.name:
            raise NotFound(f"no task that has run in the last week matches '{self.name}'")
        unknown = f"no task named '{self.name}' has run in the last week or was found in a queue"
        meant = _suggestion(self.name, known)
        if not self.force:
            advice = "To pause it anyway, give its full name and use --force (`force` over HTTP)"
            raise NotFound(printable(f"{unknown}{meant or '.'} {advice}"))
        note = f"{unknown}, so the pause has no effect unless that is its full name{meant}"
        return TaskPaused(self.name, note)


class ResumeTask(Action):
    """Resume a paused task name, either immediately or at a limited rate.

    The rate applies to each queue, and only to the calls that were published before the resume.
    Repeat the command to change or remove the rate.
    """

    command = "task resume"
    method = "POST"
    path = "/tasks/resume"
    role = Role.OPERATOR
    record = "pause task"
    recorded: ClassVar[dict[str, bool]] = {"paused": False}

    name: TaskName
    rate: Annotated[
        str,
        Meta(description="The rate at which each queue releases its backlog, such as 10/s."),
        InCommand(metavar="N/s"),
    ] = ""
    vhost: Annotated[str, ONLY_HTTP] = "/"
    dry_run: Annotated[bool, ONLY_HTTP] = False

    def __post_init__(self) -> None:
        self.name = _checked_name(self.name)
        if self.rate and isinstance(fault := rate_of(canonical_rate(self.rate)), str):
            raise ConfigError(f"rate {fault}")

    def plan(self, client: Client) -> Plan:
        found = self._resolve(client)
        return Plan(f"resume {self._text(found)}", msgspec.structs.asdict(found))

    def act(self, client: Client) -> TaskResumed:
        found = self._resolve(client)
        if not self.dry_run:
            client.resume_task(found.task, self.rate)
        return found

    def report(self, client: Client, answer: TaskResumed) -> Report:
        return Report(f"resumed {self._text(answer)}", msgspec.structs.asdict(answer))

    def _text(self, found: TaskResumed) -> str:
        rate = canonical_rate(self.rate)
        pace = f" at {rate}{'' if '/' in rate else '/s'} per queue" if rate else ""
        calls = count_text(found.calls, "call")
        return f"task '{printable(found.task)}'{pace}, with {calls} set aside"

    def _resolve(self, client: Client) -> TaskResumed:
        names = {each.name for each in client.paused_tasks() if each.vhost == client.address.vhost}
        waiting = _waiting_tasks(client)
        if not (task := full_task_name(self.name, names)):
            detail = _suggestion(self.name, names)
            for each in waiting:
                if matches_task_name(each.task, self.name):
                    state = WAIT_TEXTS.get(each.state, each.state)
                    command = command_line("task discard", each.task)
                    detail = f"; it is {state}. Deploy such a worker, or run `{command}`"
            raise NotFound(printable(f"task '{self.name}' is not paused{detail}"))
        return TaskResumed(task, sum(e.count for e in waiting if e.task == task and e.since_ms))


class DiscardTask(Action):
    """Remove the calls of a task that are paused or wait for a suitable worker, from all queues.

    These are the calls that `raftmq task paused` counts, and they end as revoked. Calls that are
    ready, running or waiting for their ETA are kept, and a paused task stays paused.
    """

    command = "task discard"
    method = "POST"
    path = "/tasks/discard"
    role = Role.APP  # as for any other removal of messages
    asks = True
    record = "delete messages"
    counted = ("calls",)

    name: TaskName
    vhost: Annotated[str, ONLY_HTTP] = "/"
    dry_run: Annotated[bool, ONLY_HTTP] = False

    def __post_init__(self) -> None:
        self.name = _checked_name(self.name)

    def plan(self, client: Client) -> Plan:
        found, _ = self._resolve(client)
        shown, calls = msgspec.to_builtins(found), _calls_text(found)
        if not found.calls:
            text = f"nothing to discard: there are {calls}. {_READY_CALLS_KEPT}"
            return Plan(text, shown, is_noop=True)
        return Plan(f"discard {calls}", shown)

    def act(self, client: Client) -> TaskDiscarded:
        found, queues = self._resolve(client)
        if self.dry_run:
            return found
        done, check = 0, RemovalCheck(client)
        for queue, messages in _set_aside_messages(client, found.task, queues):
            removed = client.remove_messages(queue, [each.id for each in messages])
            # A unique task is removed with all its calls. If some messages have left in the
            # meantime, the response does not identify them, so count the lower bound.
            done += sum(sorted(each.calls or 1 for each in messages)[:removed])
            if done >= DISCARDED_MAX:
                break
        remaining = sum(each.count for each in _waiting_tasks(client) if each.task == found.task)
        unfinalized = check.unfinalized(queues) if done else 0
        is_incomplete = bool(remaining or unfinalized)
        return TaskDiscarded(found.task, done, remaining, is_incomplete, unfinalized)

    def report(self, client: Client, answer: TaskDiscarded) -> Report:
        rest = f"; repeat the command for {answer.remaining:,} more" if answer.remaining else ""
        text = f"discarded {_calls_text(answer)}{rest}. {_READY_CALLS_KEPT}"
        lines = text, *unfinalized_lines(answer.unfinalized)
        return Report(lines, msgspec.to_builtins(answer), answer.incomplete)

    def _resolve(self, client: Client) -> tuple[TaskDiscarded, list[str]]:
        """Return the result of a dry run, and the queues that have such calls."""
        waiting = _waiting_tasks(client, needs_all=True)
        names = {each.task for each in waiting}
        if not (task := full_task_name(self.name, names)):
            state = "is neither paused nor waiting for a suitable worker"
            raise NotFound(printable(f"task '{self.name}' {state}{_suggestion(self.name, names)}"))
        own = [each for each in waiting if each.task == task]
        queues = sorted({queue for each in own for queue in each.queues})
        return TaskDiscarded(task, sum(each.count for each in own), 0), queues


class ListPausedTasks(ReadAction):
    """List the task names that are paused, are being resumed, or wait for a suitable worker.

    A paused task's earlier calls count as ready, and are missing here, until a worker reaches them.
    """

    command = "task paused"
    path = "/paused"
    operation_name = "listPausedTasks"
    asks_for_vhost = True
    is_summary = True

    def act(self, client: Client) -> list[WaitingTask]:
        return _waiting_tasks(client, needs_all=True)

    def text(self, answer: list[WaitingTask]) -> str:
        if not answer:
            return "No task is paused or waiting for a suitable worker."
        return format_item_table(answer, WAITING, kept=3)

    def note(self, client: Client, answer: list[WaitingTask]) -> str:
        paused = next((each.task for each in answer if each.state == PAUSED), "")
        waiting = next((each.task for each in answer if each.count), "")
        notes = (
            paused and f"to resume a task, run `{command_line('task resume', paused)}`",
            waiting and f"to remove a task's calls, run `{command_line('task discard', waiting)}`",
        )
        return "\n".join(filter(None, notes))


def set_aside_hint(client: Client, names: Collection[str], queue: str = "") -> str:
    """Return how to discard the calls of one of `names` that are set aside, or "" without any."""
    for each in _waiting_tasks(client):
        is_here = queue in each.queues if queue else each.count
        if is_here and any(matches_task_name(each.task, name) for name in names):
            calls, state = count_text(each.count, "call"), WAIT_TEXTS.get(each.state, each.state)
            command = command_line("task discard", each.task)
            return printable(
                f"Task '{each.task}' is {state}; to remove its {calls}, run `{command}`"
            )
    return ""


def _waiting_tasks(client: Client, *, needs_all: bool = False) -> list[WaitingTask]:
    queues = own_queues(client, having="set_aside")
    if needs_all and (count := sum(each.is_uncounted for each in queues)):
        raise Unavailable(f"no leader has reported the tasks in {count_text(count, 'queue')}")
    every = waiting_tasks(queues, client.paused_tasks())
    return [each for each in every if each.vhost == client.address.vhost]


def known_task_names(client: Client, name: str) -> set[str]:
    """Return the tasks that ran recently or are set aside, and queued ones if `name` is neither."""
    known = client.tasks._names_since(now_ms() - KNOWN_MS)
    known |= {each.task for each in _waiting_tasks(client) if each.count}
    return known if name in known else known | _queued_task_names(client)


def _queued_task_names(client: Client) -> set[str]:
    """Return the task names at the front of the longest queues, which may never have run."""
    sizes = [
        (getattr(queue, state), queue.name, state)
        for queue in own_queues(client, having="messages")
        for state in ("ready", "scheduled", "checked_out")
        if getattr(queue, state) and not queue.exclusive
    ]
    names: set[str] = set()
    for _, queue, state in sorted(sizes, reverse=True)[:SAMPLED_MAX]:
        with suppress(NotFound):  # the queue was deleted in the meantime
            page = client.browse(queue, state, limit=LIMIT_MAX, preview=0)
            names.update(name for each in page.messages for name in _names_of(each))
    return names


def _set_aside_messages(
    client: Client, task: str, queues: list[str]
) -> Iterator[tuple[str, list[MessageView]]]:
    """Yield (queue, messages) for the calls of a task that are set aside, page by page."""
    waiting = {task, *(each.task for each in _waiting_tasks(client) if each.count)}

    def is_call(message: MessageView) -> bool:
        return next((name for name in _names_of(message) if name in waiting), "") == task

    for queue in queues:
        for page in pages(client, Selection(queue, "scheduled")):
            if messages := [e for e in page.messages if e.set_aside and is_call(e)]:
                yield queue, messages


def _names_of(message: MessageView) -> list[str]:
    """Return the names under which a message can be set aside, in order of precedence."""
    headers = {**message.headers, "task": message.task}
    return [name for name in (mapped_task_name(headers), listed_task_name(headers)) if name]


def _calls_text(found: TaskDiscarded) -> str:
    return f"{count_text(found.calls, 'waiting call')} of task '{printable(found.task)}'"


def _checked_name(name: str) -> str:
    if not name.strip():
        raise ConfigError("the task name must not be empty")
    if (length := len(name.strip())) > NAME_MAX:
        raise ConfigError(f"the task name has {length:,} characters; the limit is {NAME_MAX}")
    return name.strip()


def full_task_name(name: str, known: Collection[str]) -> str:
    """Return the known name that `name` stands for, or "". Raise if there are several."""
    if name in known:
        return name
    found = sorted(each for each in known if matches_task_name(each, name))
    if len(found) > 1:
        listed = ", ".join(found[:NAMES_MAX]) + (", ..." if len(found) > NAMES_MAX else "")
        raise ConfigError(printable(f"'{name}' matches several tasks, so choose one: {listed}"))
    return found[0] if found else ""


def _suggestion(name: str, known: Collection[str]) -> str:
    meant = similar_task_name(name, known)
    return f"; did you mean '{printable(meant)}'?" if meant else ""


def similar_task_name(name: str, known: Collection[str]) -> str:
    """Return the known name that a full or short `name` may be a misspelling of, or ""."""
    if len(name) > NAME_MAX:  # the search below is quadratic
        return ""
    parts = name.count(".") + 1
    by_end = {".".join(each.split(".")[-parts:]): each for each in known}
    if name in by_end:
        return ""
    # In a short name, two swapped letters are already below the cutoff.
    swapped = (name[:at] + name[at + 1] + name[at] + name[at + 2 :] for at in range(len(name) - 1))
    close = (*swapped, *get_close_matches(name, by_end, 1, cutoff=0.7))
    return next((by_end[end] for end in close if end in by_end), "")


ACTIONS: Final = (PauseTask, ResumeTask, DiscardTask, ListPausedTasks)
