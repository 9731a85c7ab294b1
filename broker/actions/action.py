"""One definition of what people and programs can do to a cluster.

    a subclass of Action --cli/action_commands.py----> raftmq queue pause celery
                         --http/action_endpoints.py--> POST /queues/%2F/celery/pause: its role, its
                                                       name in the OpenAPI document and its record
                                                       in the audit log

The fields of the class are the parameters of the action. Those without a default are arguments of
the command, the others are options; `fields.py` names the exceptions. Over HTTP they are in the
path, the query or the body. The docstring is the help of the command. Its first paragraph also
describes the path, so it names no options.

`__post_init__` raises `ConfigError` for a value that is not valid: the command then ends before it
connects, and HTTP answers 400. An action that may take long says how far it is: see `progress.py`.

A `ReadAction` changes nothing: it is a GET over HTTP, and its command can be repeated. What a node
does by itself is a `NodeAction`, see `nodes.py`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from inspect import getdoc
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, NamedTuple

import msgspec
from msgspec import Meta

from broker.wire.access import Role

if TYPE_CHECKING:
    from broker.client import Client

Arguments = Annotated[
    dict[str, Any],
    Meta(description='Arguments by their names, as in {"x-message-ttl": 60000}.'),
]
"""Of a queue, an exchange or a binding."""
Settings = Annotated[
    dict[str, Any],
    Meta(min_length=1, description="By the names of arguments, without `x-`."),
]
"""Of a policy."""


class DoneView(msgspec.Struct, frozen=True):
    """What was asked for is done, and is on the disks of a majority of the nodes."""

    done: int = 1


class Report(NamedTuple):
    """What an action has done."""

    text: str
    shown: Mapping[str, Any] = {}  #: the same for --json


class Plan(NamedTuple):
    """What an action would do."""

    text: str  #: as in "pause queue 'celery'", for questions and --dry-run
    shown: Mapping[str, Any] = {}  #: the same for `--dry-run --json`
    report: Report | None = None  #: in place of the action's, if only the plan knows what to say
    is_harmless: bool = False  #: nothing is lost, so the command does not ask
    is_needless: bool = False  #: there is nothing to do, and `text` says why


class Definition(msgspec.Struct, kw_only=True):
    """What the command, the path and the record of every action are made from.

    Every subclass sets `command`, `method`, `path` and `role`.
    """

    command: ClassVar[str]  #: behind `raftmq`, as in "queue pause"
    method: ClassVar[str]
    path: ClassVar[str]  #: `{vhost}` is that of the command's URL; the other parts are fields
    role: ClassVar[Role]  #: the least role that may do it
    operation_name: ClassVar[str] = ""  #: in generated clients; "": as in `pauseQueue`
    record: ClassVar[str] = ""  #: in the audit log; "": as in "pause queue"
    recorded: ClassVar[Mapping[str, Any]] = {}  #: what the audit log says beside the fields
    counted: ClassVar[tuple[str, ...]] = ()  #: fields of the answer that the audit log adds up
    is_routine: ClassVar[bool] = False  #: applications do it all the time: the audit log omits it

    @classmethod
    def help(cls) -> str:
        """Return what the action does."""
        return getdoc(cls) or ""

    @classmethod
    def name_for_clients(cls) -> str:
        kind, verb = cls.command.split()
        return cls.operation_name or verb + kind.capitalize()

    @classmethod
    def name_in_records(cls) -> str:
        return cls.record or " ".join(reversed(cls.command.split()))


class Action(Definition, kw_only=True):
    """Something that can be done through a client of the cluster.

    Every subclass defines `act` and `report`. It needs no `report` if its plan has one.
    """

    asks_for_vhost: ClassVar[bool] = False  #: the query names the virtual host, and not the path
    asks: ClassVar[bool] = False  #: the command asks before it acts, and has --yes
    asks_scripts: ClassVar[bool] = True  #: false: it goes on without --yes where nobody can answer
    body_name: ClassVar[str] = ""  #: of the body in the OpenAPI document; "": of the class

    def plan(self, client: Client) -> Plan | None:
        """Return what would be done, and change nothing. None: the command has no --dry-run."""
        return None

    def act(self, client: Client) -> Any:
        """Do it, and return the answer over HTTP."""
        raise NotImplementedError

    def report(self, client: Client, answer: Any) -> Report:
        """Return what the command says when it is done. It raises if something is still wrong."""
        raise NotImplementedError

    @classmethod
    def can_be_planned(cls) -> bool:
        return cls.plan is not Action.plan


class ReadAction(Action):
    """Something that can be looked at.

    Every subclass sets `command`, `path` and `operation_name`, and defines `act` and `text`. `act`
    returns None if there is no such thing: then the subclass also defines `missing`.
    """

    method: ClassVar[str] = "GET"
    role: ClassVar[Role] = Role.MONITOR
    ends_if_missing: ClassVar[bool] = False
    """The command ends with an error if there is no such thing, and prints no `null` as JSON."""
    shared_s: ClassVar[float] = 0.0
    """Over HTTP, all who ask the same within so many seconds get one answer. It must not depend on
    who asks."""

    def act_in_command(self, client: Client) -> Any:
        """Return the answer for the command, which may take longer than a request should."""
        return self.act(client)

    def text(self, answer: Any) -> str:
        """Return the answer for people."""
        raise NotImplementedError

    def note(self, client: Client, answer: Any) -> str:
        """Return what people should know beside the answer. It goes to standard error."""
        return ""

    def rows(self, answer: Any) -> Iterable[object] | None:
        """Return the lines of `-o jsonl`. None: the items of a list, or the answer alone."""
        return None

    def missing(self, client: Client) -> str:
        """Return the error if there is no such thing."""
        raise NotImplementedError

    def hint(self) -> str:
        """Return which command helps if there is no such thing."""
        raise NotImplementedError
