"""Filters for task runs, shared by all history commands and endpoints."""

import re
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from broker.actions.action import Action
from broker.actions.fields import InCommand
from broker.actions.shell_words import command_line
from broker.actions.task_ids import trim
from broker.actions.times import check_time, resolve_time_ms
from broker.errors import ConfigError
from broker.tasks.model.labels import label_of
from broker.text.formatting import excerpt, timestamp_text
from broker.wire.task_ends import (
    FAILED,
    MESSAGE_MAX,
    NAME_MAX,
    REQUEUE_ERRORS,
    RETRIABLE,
    STATE_NAMES,
    EndState,
)
from broker.wire.tasks import TaskFilter
lazy from broker.client import Client

STATES: Final = {
    "failed": FAILED,
    **{name: (EndState(number),) for number, name in enumerate(STATE_NAMES)},
    **dict.fromkeys(REQUEUE_ERRORS, (EndState.RETRY,)),  # combined with their errors
}
STATE_LABELS: Final = tuple(dict.fromkeys(map(label_of, STATES)))
_STATE_ALIASES: Final = {label_of(name): name for name in STATES if label_of(name) not in STATES}
_STATE_ALIASES["failures"] = "failure"
_STATE_WORD: Final = re.compile(rf"(?:{'|'.join(STATE_LABELS)})(?![^\s,])|[^\s,]+")

_TIME: Final = InCommand(metavar="TIME")
_NAME: Final = InCommand(metavar="NAME")
_ID: Final = InCommand(metavar="ID")

Since = Annotated[
    str,
    Meta(
        description="Start of the period: 2h, 13:05, today, 2030-01-31T08:00Z, Unix time in ms, "
        "deploy (the latest) or deploy:3f2a1c. Times without a zone are UTC."
    ),
    _TIME,
]
Until = Annotated[
    str, Meta(description="End of the period (exclusive), in the same formats."), _TIME
]
TaskName = Annotated[
    str,
    Meta(max_length=NAME_MAX, description="The full or short task name; * is a wildcard."),
    _NAME,
]


class RunFilters(Action, kw_only=True):
    """Base class for actions that select task runs with filters. A run must match all of them."""

    since: Since = ""
    until: Until = ""
    state: Annotated[
        str,
        Meta(
            description=f"Comma-separated states: {', '.join(STATE_LABELS)}. Failed includes "
            "rejected and lost, unless it is spelled failure. Retried includes crashed, "
            "interrupted and put on hold."
        ),
        InCommand(metavar="STATES"),
    ] = ""
    task: TaskName = ""
    exact_task: Annotated[
        str,
        Meta(
            max_length=NAME_MAX, description="The full task name, without wildcards or short names."
        ),
        _NAME,
    ] = ""
    queue: Annotated[
        str,
        Meta(max_length=NAME_MAX, description="The queue from which the task was consumed."),
        _NAME,
    ] = ""
    worker: Annotated[
        str, Meta(max_length=NAME_MAX, description="The worker's name, such as w1@web1."), _NAME
    ] = ""
    key: Annotated[
        str,
        Meta(max_length=NAME_MAX, description="The fairness key (x-key header)."),
        InCommand(metavar="KEY"),
    ] = ""
    error: Annotated[
        str, Meta(max_length=NAME_MAX, description="The exception class, such as KeyError."), _NAME
    ] = ""
    cause: Annotated[
        str, Meta(max_length=MESSAGE_MAX, description="A failure cause, exactly as listed.")
    ] = ""
    containing: Annotated[
        str,
        Meta(
            max_length=MESSAGE_MAX,
            description="An ID, or whole words in the name, arguments, worker, key or error.",
        ),
        InCommand(metavar="WORDS"),
    ] = msgspec.field(default="", name="text")
    task_id: Annotated[str, Meta(description="Only runs of the task with this ID."), _ID] = ""
    root_id: Annotated[str, Meta(description="Only this root task and its descendants."), _ID] = ""
    group_id: Annotated[str, Meta(description="Only tasks in this group or chord."), _ID] = ""

    def __post_init__(self) -> None:
        check_time("since", self.since)
        check_time("until", self.until)
        if not parse_states(self.state) and self.state:
            raise ConfigError(f"state '{excerpt(self.state)}' does not name a state")
        if (only := self._requeue) and (self.error or len(split_states(self.state)) > 1):
            label = label_of(only)
            raise ConfigError(f"state {label} cannot be combined with other states or with error")
        if self.error.strip().endswith("."):
            raise ConfigError(f"error '{excerpt(self.error)}' has no class name after the dot")
        if self.task and self.exact_task:
            raise ConfigError("task, exact_task: specify only one of them")
        for field in _FIELDS:
            if (value := getattr(self, field.name)) and not trim(value):
                raise ConfigError(f"{field.encode_name} is blank: specify a value or omit it")

    @property
    def _requeue(self) -> str:
        return next((name for name in REQUEUE_ERRORS if name in self.state.lower()), "")

    def task_filter(self, client: Client) -> TaskFilter:
        """Build the `TaskFilter` to send to the cluster."""
        since_ms, until_ms = parse_period(client, self.since, self.until)
        return TaskFilter(
            since_ms=since_ms or 0,
            until_ms=until_ms,
            states=parse_states(self.state),
            task=self.exact_task or self.task.strip(),
            queue=self.queue,
            worker=self.worker.strip(),
            key=self.key,
            error=REQUEUE_ERRORS.get(self._requeue, self.error.strip()),
            cause=self.cause,
            text=trim(self.containing),
            task_id=trim(self.task_id),
            root_id=trim(self.root_id),
            group_id=trim(self.group_id),
        )

    def selects_task(self, name: str) -> bool:
        """Return whether a task name in the search results satisfies the `exact_task` filter.

        Nodes treat the name as a pattern, so they may also return other tasks.
        """
        return self.exact_task in ("", name)

    def selects_only_failures(self) -> bool:
        """Return whether `state` contains only failure states."""
        return set(parse_states(self.state)) <= set(RETRIABLE)

    def _expected_errors_hint(self, client: Client) -> str:
        """Return how to select the expected errors that match the other filters, or ""."""
        if self.state:
            return ""
        wanted = msgspec.structs.replace(self.task_filter(client), states=(EndState.EXPECTED,))
        found = any(self.selects_task(run.task) for run in client.tasks.history(wanted).runs)
        return "use --state expected for errors that tasks declare in `throws`" if found else ""

    def filters(self) -> dict[str, str]:
        """Return the non-empty filters, keyed by their HTTP parameter names."""
        given = {each.encode_name: getattr(self, each.name) for each in _FIELDS}
        return {name: value for name, value in given.items() if value.strip()}

    def as_command(self, command: str, **overrides: str) -> str:
        """Return a `raftmq` command with these filters as its options."""
        return command_line(command, **(self.filters() | overrides))


_FIELDS: Final = msgspec.structs.fields(RunFilters)
RunFilters.filter_fields = tuple(field.encode_name for field in _FIELDS)


def parse_period(client: Client, since: str, until: str) -> tuple[int | None, int]:
    """Parse `since` and `until` into Unix milliseconds.

    An empty `since` is returned as None, and an empty `until` as 0.
    """
    since_ms, until_ms = (
        resolve_time_ms(client, "since", since),
        resolve_time_ms(client, "until", until),
    )
    if since_ms and until_ms and since_ms > until_ms:
        raise ConfigError(
            f"since is {timestamp_text(since_ms)}, which is after until, {timestamp_text(until_ms)}"
        )
    return since_ms, until_ms or 0


def split_states(text: str) -> list[str]:
    """Split a list of states at commas and spaces, except for the space within a label."""
    return _STATE_WORD.findall(text.lower())


def parse_states(text: str) -> tuple[EndState, ...]:
    """Parse a list of state names. Raise `ConfigError` if one is unknown."""
    found: list[EndState] = []
    for word in split_states(text):
        states = STATES.get(_STATE_ALIASES.get(word, word))
        if states is None:
            raise ConfigError(
                f"state '{excerpt(word)}' is not one of {', '.join(STATE_LABELS)}; the history "
                "contains only finished runs"
            )
        found += states
    return tuple(dict.fromkeys(found))
