"""Base classes for actions: operations defined once for both the CLI and the HTTP API.

For each subclass of `Action`, `cli/action_commands.py` generates a command, such as `raftmq queue
pause celery`. `http/action_endpoints.py` generates the matching endpoint, such as `POST
/queues/%2F/celery/pause`, with its required role, OpenAPI operation and audit log record.

The fields of the class are the action's parameters. On the command line, fields without a default
become arguments and the others become options; `fields.py` provides overrides. Over HTTP they are
taken from the path, the query or the body. The docstring is the command's help. Its first paragraph
also describes the endpoint, so it must not mention command-line options.

`__post_init__` raises `ConfigError` for an invalid value, so that the command fails before it
connects and the endpoint responds with 400. Long-running actions report progress through
`progress.py`.

A `ReadAction` has no side effects: it is a GET endpoint, and its command supports --watch.
Operations that a node performs without a client session are `NodeAction`s (see `nodes.py`).
"""

from collections.abc import Iterable, Mapping, Sequence
from inspect import getdoc
from typing import Annotated, Any, ClassVar, NamedTuple

import msgspec
from msgspec import Meta

from broker.wire.access import Role
lazy from broker.client import Client

Arguments = Annotated[
    dict[str, Any],
    Meta(description='Arguments by name, such as {"x-message-ttl": 60000}.'),
]
"""The arguments of a queue, exchange or binding."""
Settings = Annotated[
    dict[str, Any],
    Meta(min_length=1, description="Settings by argument name, without the `x-` prefix."),
]
"""The settings of a policy."""


class DoneView(msgspec.Struct, frozen=True):
    """Confirmation that the change has been written to disk on a majority of nodes."""

    done: int = 1


class CheckedView(msgspec.Struct, frozen=True, omit_defaults=True):
    """Confirmation of a change that something else can keep from taking effect."""

    done: int
    incomplete: bool = False
    reason: str = ""  #: why it is incomplete


class Report(NamedTuple):
    """The outcome of an action, as the CLI prints it."""

    text: str | Sequence[str]  #: one line, or several; a line break within a line is escaped
    shown: Mapping[str, Any] = {}  #: output for --json
    is_incomplete: bool = False  #: work remains, so the command exits with 1

    @property
    def lines(self) -> Sequence[str]:
        return (self.text,) if isinstance(self.text, str) else self.text


class Plan(NamedTuple):
    """A preview of an action's effect."""

    text: str  #: for prompts and --dry-run, such as "pause queue 'celery'"
    shown: Mapping[str, Any] = {}  #: output for `--dry-run --json`
    #: printed instead of the result of `Action.report`, if only the plan has the details
    report: Report | None = None
    is_harmless: bool = False  #: no data is lost, so the command skips the prompt
    is_noop: bool = False  #: there is nothing to do; `text` gives the reason
    notes: tuple[str, ...] = ()  #: lines that follow `text` in a dry run, or if `is_noop`
    is_incomplete: bool = False  #: with `is_noop`: work remains, so the command exits with 1
    cautions: tuple[str, ...] = ()  #: lines that precede the prompt, or follow a dry run
    #: added to the report, because the plan has narrowed the action so that it cannot find this
    left_undone: Report | None = None


class ActionDefinition(msgspec.Struct, kw_only=True):
    """Metadata from which an action's command, endpoint and audit record are generated.

    Subclasses must set `command`, `method`, `path` and `role`.
    """

    command: ClassVar[str]  #: the words after `raftmq`, such as "queue pause"
    method: ClassVar[str]
    path: ClassVar[str]  #: `{vhost}` is the client's virtual host; other placeholders are fields
    role: ClassVar[Role]  #: minimum role required
    #: OpenAPI operation ID; if empty, it is derived from the command, as in `pauseQueue`
    operation_name: ClassVar[str] = ""
    #: name in the audit log; if empty, it is derived from the command, as in "pause queue"
    record: ClassVar[str] = ""
    recorded: ClassVar[Mapping[str, Any]] = {}  #: extra values for the audit record
    unrecorded: ClassVar[tuple[str, ...]] = ()  #: request fields that the audit record omits
    masked: ClassVar[tuple[str, ...]] = ()  #: request fields that are recorded without their value
    counted: ClassVar[tuple[str, ...]] = ()  #: result fields that the audit log sums
    #: result fields that list objects, whose IDs are added to the audit record
    identified: ClassVar[tuple[str, ...]] = ()
    #: applications do this routinely, so it is left out of the audit log
    is_routine: ClassVar[bool] = False

    @classmethod
    def help(cls) -> str:
        """Return the help text of the action's command."""
        return getdoc(cls) or ""

    @classmethod
    def operation_id(cls) -> str:
        kind, verb = cls.command.split()
        return cls.operation_name or verb + kind.capitalize()

    @classmethod
    def audit_name(cls) -> str:
        return cls.record or " ".join(reversed(cls.command.split()))


class Action(ActionDefinition, kw_only=True):
    """An operation that is performed through a client session.

    Subclasses must implement `act`, and also `report` unless their plan includes a report.
    """

    asks_for_vhost: ClassVar[bool] = False  #: the virtual host is in the query instead of the path
    asks: ClassVar[bool] = False  #: the command prompts for confirmation and accepts --yes
    asks_scripts: ClassVar[bool] = True  #: if false, --yes is not required without a terminal
    is_secret: ClassVar[bool] = False  #: the request body must not be sent unencrypted
    body_name: ClassVar[str] = ""  #: OpenAPI name of the request body; "" uses the class name
    filter_fields: ClassVar[tuple[str, ...]] = ()  #: an empty value would match everything

    def plan(self, client: Client) -> Plan | None:
        """Preview the action without changing anything, or return None if it has no dry run."""
        return None

    def rehearse(self, client: Client) -> None:
        """In a dry run, raise the rejections of `act` that `plan` does not come across."""

    def act(self, client: Client) -> Any:
        """Perform the action and return the body of the HTTP response."""
        raise NotImplementedError

    def act_for_cli(self, client: Client) -> Any:
        """Run the action for the CLI, where it may take longer than an HTTP request should."""
        return self.act(client)

    def report(self, client: Client, answer: Any) -> Report:
        """Return the command's output, or raise if the action did not have its intended effect."""
        raise NotImplementedError

    @classmethod
    def can_be_planned(cls) -> bool:
        return cls.plan is not Action.plan


class ReadAction(Action):
    """A read-only action.

    Subclasses must set `command`, `path` and `operation_name`, and implement `act` and `text`. If
    `act` can return None for an object that does not exist, they must also implement `missing`.
    """

    method: ClassVar[str] = "GET"
    role: ClassVar[Role] = Role.MONITOR
    ends_if_missing: ClassVar[bool] = False
    """Whether a missing object is a command error, instead of `null` in JSON output."""
    is_summary: ClassVar[bool] = False
    """Whether the node reads the data on behalf of an HTTP user who has only the monitor role."""
    shared_s: ClassVar[float] = 0.0
    """Number of seconds for which identical HTTP requests share one response.

    If this is set, the response must not depend on the user.
    """

    def text(self, answer: Any) -> str:
        """Format the result for a terminal."""
        raise NotImplementedError

    def note(self, client: Client, answer: Any) -> str:
        """Return a hint to print on standard error after the result."""
        return ""

    def warning(self, client: Client, answer: Any) -> str:
        """Return why the result is incomplete, to print on standard error even after JSON."""
        return ""

    def is_unknown(self, answer: Any) -> bool:
        """Return whether the result is no answer, so that the command exits with 1."""
        return False

    def rows(self, answer: Any) -> Iterable[object] | None:
        """Return the rows to print for `-o jsonl`, or None for the default.

        By default, a list is printed as one row per item, and any other result as a single row.
        """
        return None

    def missing(self, client: Client) -> str:
        """Return the error message for an object that does not exist."""
        raise NotImplementedError

    def hint(self) -> str:
        """Return a suggested next command for an object that does not exist."""
        raise NotImplementedError
