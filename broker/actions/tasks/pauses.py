"""Actions that pause and resume task names, and list the names whose calls are set aside."""

from __future__ import annotations

from collections.abc import Collection
from difflib import get_close_matches
from typing import TYPE_CHECKING, Annotated, ClassVar, Final

import msgspec
from msgspec import Meta

from broker.actions.action import Action, Plan, ReadAction, Report
from broker.actions.fields import ONLY_HTTP, InCommand
from broker.actions.shell_words import command_line
from broker.actions.times import now_ms
from broker.errors import ConfigError, InvalidArgument, NotFound
from broker.findings.set_aside import WaitingTask, waiting_tasks
from broker.tables import Columns, format_item_table
from broker.wire.access import Role
from broker.wire.key_limits import rate_of
from broker.wire.rate_spellings import canonical_rate
from broker.wire.set_aside import PAUSED, WAIT_TEXTS, PausedTask
from broker.wire.status import QueueStatus, count_text, printable, timestamp_text
from broker.wire.tasks import matches_task_name

if TYPE_CHECKING:
    from broker.client import Client

KNOWN_MS: Final = 7 * 86_400_000
"""A name is known if its task has run within this period, which is all that statistics cover."""
NAMES_MAX: Final = 5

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


class PauseTask(Action):
    """Pause a task name in all queues, while other tasks continue.

    Its calls are accepted and set aside until you run `raftmq task resume`. Workers still run the
    calls that they have already received. NAME is the full or short name. A name that has not run
    in the last week is paused as typed, with a warning.
    """

    command = "task pause"
    method = "POST"
    path = "/tasks/pause"
    role = Role.OPERATOR
    recorded: ClassVar[dict[str, bool]] = {"paused": True}

    name: TaskName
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
        if not self.dry_run:
            client.pause_task(found.task)
        return found

    def report(self, client: Client, answer: TaskPaused) -> Report:
        again = command_line("task resume", answer.task)
        lines = [f"task '{answer.task}' is paused: its calls wait until you run `{again}`"]
        lines += [f"warning: {answer.note}"] if answer.note else []
        return Report("\n".join(map(printable, lines)), msgspec.structs.asdict(answer))

    def _resolve(self, client: Client) -> TaskPaused:
        known = {each.task for each in client.tasks.numbers(now_ms() - KNOWN_MS).tasks}
        known |= {each.task for each in _waiting_tasks(client) if each.count}
        if task := _full_name(self.name, known):
            return TaskPaused(task, "")
        if "*" in self.name:
            raise NotFound(f"no task that has run in the last week matches '{self.name}'")
        note = (
            "no task with this name has run in the last week, "
            "so the pause has no effect unless it is the full name"
        )
        return TaskPaused(self.name, note + _suggestion(self.name, known))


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
        names = {each.name for each in task_pauses(client) if each.vhost == client.address.vhost}
        if not (task := _full_name(self.name, names)):
            raise NotFound(f"task '{self.name}' is not paused{_suggestion(self.name, names)}")
        waiting = _waiting_tasks(client)
        return TaskResumed(task, sum(e.count for e in waiting if e.task == task and e.since_ms))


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
        return _waiting_tasks(client)

    def text(self, answer: list[WaitingTask]) -> str:
        if not answer:
            return "No task is paused or waiting for a suitable worker."
        return format_item_table(answer, WAITING, kept=3)

    def note(self, client: Client, answer: list[WaitingTask]) -> str:
        paused = next((each.task for each in answer if each.state == PAUSED), "")
        return paused and f"to resume a task, run `{command_line('task resume', paused)}`"


def task_pauses(client: Client) -> list[PausedTask]:
    """Return `client.paused_tasks()`, or [] if the node is too old to pause tasks."""
    try:
        return client.paused_tasks()
    except InvalidArgument:
        return []


def _waiting_tasks(client: Client) -> list[WaitingTask]:
    queues = msgspec.convert(client.inspect("queues"), list[QueueStatus])
    every = waiting_tasks(queues, task_pauses(client))
    return [each for each in every if each.vhost == client.address.vhost]


def _checked_name(name: str) -> str:
    if not name.strip():
        raise ConfigError("the task name must not be empty")
    return name.strip()


def _full_name(name: str, known: Collection[str]) -> str:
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
    parts = name.count(".") + 1
    by_end = {".".join(each.split(".")[-parts:]): each for each in known}
    if name in by_end:
        return ""
    return next((by_end[end] for end in get_close_matches(name, by_end, 1, cutoff=0.7)), "")


ACTIONS: Final = (PauseTask, ResumeTask, ListPausedTasks)
