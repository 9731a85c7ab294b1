"""Actions that show, change and run a single schedule entry, and forget retired ones."""

import time
from datetime import datetime
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from broker.actions.action import Action, Plan, ReadAction, Report
from broker.actions.fields import InCommand, Name
from broker.actions.tasks.schedule.views import ChangeView, EntryDetails, SetView
from broker.errors import ConfigError
from broker.text.formatting import printable
from broker.wire.access import Role
lazy from broker.actions.tasks.schedule.as_text import entry_details_text
lazy from broker.actions.tasks.schedule.target import Target, forget_application
lazy from broker.client import Client
lazy from broker.client.schedules import Entry
lazy from broker.client.session.durations import parse_duration
lazy from kombu_transport.beat.spellings import parse_datetime
lazy from kombu_transport.beat.timing import entry_text, zone_named
lazy from kombu_transport.beat.validation import build_entry

ENTRY: Final = "/schedule/{vhost}/{name}"
Application = Annotated[
    str,
    Meta(max_length=255, description="Name of the Celery application. Default: the only one."),
    InCommand(metavar="NAME"),
]


def _target(client: Client, application: str, name: str) -> Target:
    return Target(client, application, name)


def _report(answer: ChangeView, changed: str, unchanged: str = "", *details: str) -> Report:
    what = f"entry '{printable(answer.name)}' of {printable(answer.app)}"
    text = f"{changed} {what}" if answer.done else f"{what} {unchanged}"
    if answer.task_id:
        text += f"; the task ID is {answer.task_id}"
    lines = [text, *details, *map(printable, answer.warnings)]
    return Report(lines, msgspec.structs.asdict(answer))


class ShowEntry(ReadAction):
    """Show a schedule entry with its arguments and its last and next run.

    The arguments of an entry from beat_schedule are not shown. Exits with 1 if the entry does not
    exist.
    """

    command = "schedule show"
    path = ENTRY
    role = Role.APP
    operation_name = "getScheduleEntry"

    name: str
    app: Application = ""

    def act(self, client: Client) -> EntryDetails | None:
        return _target(client, self.app, self.name).details()

    def text(self, answer: EntryDetails) -> str:
        return entry_details_text(answer)

    def missing(self, client: Client) -> str:
        return f"there is no schedule entry '{printable(self.name)}'"

    def hint(self) -> str:
        return "run `raftmq schedule list` to list the entries"


class SetEntry(Action, kw_only=True):
    """Create or replace a schedule entry, with exactly one of `cron`, `every` and `at`.

    Setting equal content changes nothing, and a paused entry stays paused. Entries from
    beat_schedule cannot be replaced.
    """

    command = "schedule set"
    method = "PUT"
    path = ENTRY
    role = Role.APP
    operation_name = "setScheduleEntry"
    record = "set schedule entry"
    counted = ("done",)
    unrecorded = ("args", "kwargs", "options")

    name: str
    task: Name
    app: Application = ""
    cron: Annotated[
        str,
        Meta(description="Cron expression with five fields, such as '30 7 * * mon-fri'."),
        InCommand(metavar="EXPRESSION"),
    ] = ""
    every: Annotated[
        float | str,
        Meta(description="Interval in seconds, or with a unit, such as 15m."),
        InCommand(metavar="DURATION"),
    ] = ""
    at: Annotated[
        str,
        Meta(description="Time of a single run, such as 2030-01-31T08:00."),
        InCommand(metavar="TIME"),
    ] = ""
    args: Annotated[
        list[Any] | str,
        Meta(description="Positional arguments, as a JSON array."),
        InCommand(metavar="JSON"),
    ] = "[]"
    kwargs: Annotated[
        dict[str, Any] | str,
        Meta(description="Keyword arguments, as a JSON object."),
        InCommand(metavar="JSON"),
    ] = "{}"
    queue: Annotated[
        str,
        Meta(description="Queue for the task. Default: the application's routes decide."),
        InCommand(metavar="NAME"),
    ] = ""
    priority: Annotated[
        int | None, Meta(description="Priority of the task."), InCommand(metavar="N")
    ] = None
    options: Annotated[
        dict[str, Any] | str,
        Meta(description="Further options of apply_async, as a JSON object."),
        InCommand(metavar="JSON"),
    ] = "{}"
    timezone: Annotated[
        str,
        Meta(
            description="IANA time zone of the cron expression or time. Default: the "
            "application's Celery time zone, once its scheduler has run."
        ),
        InCommand(metavar="ZONE"),
    ] = ""
    spread: Annotated[
        float | str,
        Meta(description="Delay all runs by a fixed time below this, derived from the name."),
        InCommand(metavar="DURATION"),
    ] = "0"
    overlap: Annotated[
        Literal["merge", "allow"],
        Meta(description="Whether a run is merged into one that is still waiting."),
    ] = "merge"

    def __post_init__(self) -> None:
        self._entry()

    def act(self, client: Client) -> SetView:
        target = _target(client, self.app, self.name)
        target.check_not_in_code("changed")
        self.timezone = self.timezone or target.timezone
        if not self.timezone and self._needs_timezone():
            raise ConfigError(
                f"the time zone of {target.application!r} is unknown, because no scheduler has "
                "published it; pass --timezone (`timezone` over HTTP)"
            )
        entry = self._entry()
        is_changed = bool(target.store.set({self.name: entry}))
        is_past = is_changed and 0 < entry.at_us / 1e6 + entry.spread < time.time()
        note = "The time has passed, so the task is sent immediately." if is_past else ""
        outcome = msgspec.structs.asdict(target.outcome(is_changed, note=note))
        return SetView(**outcome, schedule=entry_text(entry), next_runs_ms=target.next_runs_ms())

    def report(self, client: Client, answer: SetView) -> Report:
        zone = zone_named(self._entry().timezone)
        times = (datetime.fromtimestamp(each // 1000, zone) for each in answer.next_runs_ms)
        runs = [f"{each:%a} {each}" for each in times]
        first, *later = runs or ["none, because the entry is paused or finished"]
        details = [f"schedule:  {answer.schedule}", f"next runs: {first}"]
        details += [f"           {each}" for each in later]
        return _report(answer, "set", "is unchanged", *details)

    def _entry(self) -> Entry:
        options = dict(_from_json("options", self.options, dict))
        for name, value in (("queue", self.queue or None), ("priority", self.priority)):
            if value is not None and options.setdefault(name, value) != value:
                raise ConfigError(f"{name} is also set in options, to a different value")
        return build_entry(
            self._schedule(),
            self.task,
            _from_json("args", self.args, list),
            _from_json("kwargs", self.kwargs, dict),
            options,
            timezone=self.timezone or "UTC",
            spread=_seconds("spread", self.spread),
            overlap=self.overlap,
        )

    def _needs_timezone(self) -> bool:
        schedule = self._schedule()
        return bool(self.cron) or (isinstance(schedule, datetime) and schedule.tzinfo is None)

    def _schedule(self) -> str | float | datetime:
        if sum(each != "" for each in (self.cron, self.every, self.at)) != 1:
            raise ConfigError("specify exactly one of cron, every and at")
        return parse_datetime(self.at) if self.at else self.cron or _seconds("every", self.every)


def _from_json(field: str, value: object, kind: type) -> Any:
    """Decode a value that is given as JSON text. Errors omit it, because they are audited."""
    try:
        decoded = msgspec.json.decode(value) if isinstance(value, str) else value
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise ConfigError(f"{field}: {error}") from None
    if not isinstance(decoded, kind):
        raise ConfigError(f"{field} must be a JSON {'array' if kind is list else 'object'}")
    return decoded


def _seconds(field: str, value: float | str) -> float:
    try:
        return parse_duration(value) if isinstance(value, str) else value
    except ValueError as error:
        raise ConfigError(f"{field}: {error}") from None


class PauseEntry(Action):
    """Stop sending a schedule entry's task until the entry is resumed."""

    command = "schedule pause"
    method = "POST"
    path = f"{ENTRY}/pause"
    role = Role.APP
    operation_name = "pauseScheduleEntry"
    record = "pause schedule entry"
    counted = ("done",)

    name: str
    app: Application = ""

    def act(self, client: Client) -> ChangeView:
        return _set_paused(_target(client, self.app, self.name), True)

    def report(self, client: Client, answer: ChangeView) -> Report:
        return _report(answer, "paused", "is already paused")


class ResumeEntry(Action):
    """Resume a paused schedule entry, without sending the runs that it missed."""

    command = "schedule resume"
    method = "POST"
    path = f"{ENTRY}/resume"
    role = Role.APP
    operation_name = "resumeScheduleEntry"
    record = "resume schedule entry"
    counted = ("done",)

    name: str
    app: Application = ""

    def act(self, client: Client) -> ChangeView:
        return _set_paused(_target(client, self.app, self.name), False)

    def report(self, client: Client, answer: ChangeView) -> Report:
        return _report(answer, "resumed", "is not paused")


def _set_paused(target: Target, paused: bool) -> ChangeView:
    is_changed = target.store.set_paused(target.name, paused, is_in_code=target.is_in_code)
    return target.outcome(is_changed)


class RunEntry(Action):
    """Have the scheduler send a schedule entry's task now, even if the entry is paused."""

    command = "schedule run"
    method = "POST"
    path = f"{ENTRY}/run"
    role = Role.APP
    operation_name = "runScheduleEntry"
    record = "run schedule entry"

    name: str
    app: Application = ""

    def act(self, client: Client) -> ChangeView:
        target = _target(client, self.app, self.name)
        task_id = target.store.request_run(self.name, is_in_code=target.is_in_code)
        return target.outcome(True, task_id=task_id)

    def report(self, client: Client, answer: ChangeView) -> Report:
        return _report(answer, "requested a run of")


class DeleteEntry(Action):
    """Delete a schedule entry. Tasks that have already been sent still run.

    Entries from beat_schedule cannot be deleted.
    """

    command = "schedule delete"
    method = "DELETE"
    path = ENTRY
    role = Role.APP
    asks = True
    operation_name = "deleteScheduleEntry"
    record = "delete schedule entry"
    counted = ("done",)

    name: str
    app: Application = ""

    def plan(self, client: Client) -> Plan:
        application = self._existing(client).application
        text = f"delete entry '{printable(self.name)}' of {printable(application)}"
        return Plan(text, {"app": application, "name": self.name, "done": 0})

    def act(self, client: Client) -> ChangeView:
        target = self._existing(client)
        return ChangeView(target.application, self.name, int(target.store.delete(self.name)))

    def report(self, client: Client, answer: ChangeView) -> Report:
        return _report(answer, "deleted", "was already deleted")

    def _existing(self, client: Client) -> Target:
        target = _target(client, self.app, self.name)
        target.check_not_in_code("deleted")
        target.check_stored()
        return target


class ForgetSchedule(Action):
    """Forget an application's retired scheduler and its beat_schedule entries.

    They are no longer listed or reported, until a scheduler runs again. Stored entries are kept.
    """

    command = "schedule forget"
    method = "DELETE"
    path = "/schedulers/{vhost}/{app}"
    role = Role.APP
    operation_name = "forgetSchedule"
    record = "forget schedule"

    app: str

    def act(self, client: Client) -> ChangeView:
        return forget_application(client, self.app)

    def report(self, client: Client, answer: ChangeView) -> Report:
        lines = [
            f"forgot the scheduler and the beat_schedule entries of {answer.app}",
            *answer.warnings,
        ]
        return Report(lines, msgspec.structs.asdict(answer))


ACTIONS: Final = (
    ShowEntry,
    SetEntry,
    PauseEntry,
    ResumeEntry,
    RunEntry,
    DeleteEntry,
    ForgetSchedule,
)
