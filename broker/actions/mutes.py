"""Actions that mute and unmute health warnings, and list the mutes."""

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from broker.actions.action import Action, ReadAction, Report
from broker.actions.fields import ONLY_HTTP, InCommand
from broker.actions.shell_words import command_line
from broker.actions.tasks.pauses import full_task_name, known_task_names, similar_task_name
from broker.actions.times import parse_duration_ms
from broker.errors import ConfigError, NotFound
from broker.health.hung_tasks import hung_by_name
from broker.health.mutes import parse_target, subject_kind
from broker.tables import Columns, format_item_table
from broker.text.formatting import printable, timestamp_text
from broker.wire import mutes as wire
from broker.wire.access import ALL_VHOSTS, Role
from broker.wire.base import convert_struct
from broker.wire.mutes import Mute, MuteTarget
from broker.wire.status import SessionStatus
lazy from broker.actions.tasks.schedule.reader import ScheduleReader
lazy from broker.client import Client
lazy from broker.client.queues.statuses import own_queues

Check = Annotated[str, Meta(description="The name of a health check, such as RaftMQTasksFail.")]
Task = Annotated[
    str | None,
    Meta(description="Only this task, by full or short name."),
    InCommand(metavar="NAME"),
]
Queue = Annotated[str | None, Meta(description="Only this queue."), InCommand(metavar="NAME")]
Worker = Annotated[str | None, Meta(description="Only this worker."), InCommand(metavar="NAME")]
Node = Annotated[str | None, Meta(description="Only this node."), InCommand(metavar="NAME")]
Limit = Annotated[str | None, Meta(description="Only this limit."), InCommand(metavar="NAME")]
Entry = Annotated[
    str | None, Meta(description="Only this schedule entry."), InCommand(metavar="NAME")
]

COLUMNS: Final[Columns] = {
    "CHECK": lambda each: each.check,
    "VHOST": lambda each: each.vhost,
    "ONLY FOR": lambda each: each.key[2] or None,
    "UNTIL": lambda each: timestamp_text(each.until_ms),
    "BY": lambda each: each.by or None,
}


class MuteWarning(Action):
    """Mute a health check's warnings on the dashboard, in `raftmq doctor` and for the webhook.

    CHECK is the name that `raftmq doctor` prints after a warning. DURATION, such as 2h or 7d, can
    be up to 90 days; repeat the command to change it. Checks of tasks, queues, workers and
    schedules are muted in one virtual host. The others require the operator role in all virtual
    hosts. Prometheus alerts and the heartbeat are not affected.
    """

    command = "warning mute"
    method = "POST"
    path = "/warnings/mute"
    role = Role.OPERATOR

    check: Check
    duration: Annotated[str, Meta(description="How long the mute lasts, such as 2h or 7d.")]
    task: Task = None
    queue: Queue = None
    worker: Worker = None
    node: Node = None
    limit: Limit = None
    entry: Entry = None
    force: Annotated[bool, Meta(description="Accept an unknown name.")] = False
    vhost: Annotated[str, ONLY_HTTP] = "/"

    def __post_init__(self) -> None:
        _checked_target(self, self.vhost)
        if self.duration.strip()[-1:].isdigit():  # it would mean seconds
            raise ConfigError("duration needs a unit, as in 30m, 2h or 7d")
        if fault := wire.duration_error(parse_duration_ms("duration", self.duration)):
            raise ConfigError(fault)

    def act(self, client: Client) -> Mute:
        task, queue = self._find_task(client), self._find_queue(client)
        self._check_worker(client)
        self._check_entry(client)
        target = msgspec.structs.replace(
            _checked_target(self, client.address.vhost), task=task, queue=queue
        )
        duration_ms = parse_duration_ms("duration", self.duration)
        until_ms, by = client.call(
            lambda seq: convert_struct(wire.MuteWarning, target, seq=seq, duration_ms=duration_ms),
            None,
        )
        return convert_struct(Mute, target, until_ms=until_ms, by=by)

    def report(self, client: Client, answer: Mute) -> Report:
        text = f"muted {printable(answer.label)} until {timestamp_text(answer.until_ms)}"
        return Report((text, _describe_scope(answer)), msgspec.structs.asdict(answer))

    def _find_task(self, client: Client) -> str:
        if not self.task:
            return ""
        # A task that hangs in its first run has no statistics yet.
        hung = hung_by_name(msgspec.convert(client.inspect("sessions"), list[SessionStatus]))
        known = {task for vhost, task in hung if vhost == client.address.vhost}
        known |= known_task_names(client, self.task)
        return full_task_name(self.task, known) or self._accept_unknown("task", self.task, known)

    def _find_queue(self, client: Client) -> str:
        if not self.queue:
            return ""
        known = {each.name for each in own_queues(client)}
        return (
            self.queue if self.queue in known else self._accept_unknown("queue", self.queue, known)
        )

    def _check_worker(self, client: Client) -> None:
        if self.worker and not self.force:
            known = {each.worker for each in client.tasks.gone_workers()}
            if self.worker not in known:
                self._accept_unknown("lost worker", self.worker, known)

    def _check_entry(self, client: Client) -> None:
        if self.entry and not self.force:
            known = {each.name for each in ScheduleReader(client).all_entries([])}
            if self.entry not in known:
                self._accept_unknown("entry", self.entry, known)

    def _accept_unknown(self, kind: str, name: str, known: set[str]) -> str:
        if self.force:
            return name
        meant = similar_task_name(name, known)
        hint = f"; did you mean '{meant}'?" if meant else "."
        advice = "To mute it anyway, give its full name and use --force (`force` over HTTP)"
        raise NotFound(printable(f"{kind} '{name}' is unknown in this virtual host{hint} {advice}"))


class UnmuteWarning(Action):
    """End a mute early, given the same check and the same task, queue or other subject."""

    command = "warning unmute"
    method = "POST"
    path = "/warnings/unmute"
    role = Role.OPERATOR

    check: Check
    task: Task = None
    queue: Queue = None
    worker: Worker = None
    node: Node = None
    limit: Limit = None
    entry: Entry = None
    vhost: Annotated[str, ONLY_HTTP] = "/"

    def __post_init__(self) -> None:
        _checked_target(self, self.vhost)

    def act(self, client: Client) -> MuteTarget:
        target = _checked_target(self, client.address.vhost)
        if task := target.task:
            mutes = (each for each in ListMutes().act(client) if each.vhost == target.vhost)
            names = {each.task for each in mutes if each.check == self.check and each.task}
            task = full_task_name(task, names) or task
        client.call(
            lambda seq: convert_struct(wire.UnmuteWarning, target, seq=seq, task=task), None
        )
        return msgspec.structs.replace(target, task=task)

    def report(self, client: Client, answer: MuteTarget) -> Report:
        text = f"unmuted {printable(answer.label)}"
        for each in ListMutes().act(client):
            if each.key == (answer.check, answer.vhost, ""):
                text += f"; the whole check remains muted until {timestamp_text(each.until_ms)}"
        return Report(text, msgspec.structs.asdict(answer))


class ListMutes(ReadAction):
    """List the mutes in all virtual hosts visible to the user.

    `raftmq doctor` also shows the warnings that each mute currently applies to.
    """

    command = "warning muted"
    path = "/warnings/muted"
    operation_name = "listMutes"

    def act(self, client: Client) -> list[Mute]:
        return msgspec.convert(client.inspect(wire.MUTES), list[Mute])

    def text(self, answer: list[Mute]) -> str:
        return format_item_table(answer, COLUMNS) if answer else "No warning is muted."


def _describe_scope(target: MuteTarget) -> str:
    kind = subject_kind(target.check)
    if wire.subjects_of(target):
        return f"This mute does not cover other {'entries' if kind == 'entry' else kind + 's'}."
    where = "the cluster" if target.vhost == ALL_VHOSTS else f"virtual host '{target.vhost}'"
    if not kind:
        return f"This covers all warnings of this check in {where}, including new ones."
    unmute = command_line("warning unmute", target.check)
    return (
        f"This covers every {kind} in {where}, including those that are affected later. To mute "
        f"only one, run `{unmute}`, and mute again with --{kind} NAME."
    )


def _checked_target(action: MuteWarning | UnmuteWarning, vhost: str) -> MuteTarget:
    for kind in wire.SUBJECTS:
        if getattr(action, kind) == "":  # an unset variable must not select every name
            raise ConfigError(f"the {kind} name must not be empty")
    target = parse_target(action.check, vhost, **wire.subjects_of(action))
    if isinstance(target, str):
        raise ConfigError(target)
    return target


ACTIONS: Final = (MuteWarning, UnmuteWarning, ListMutes)
