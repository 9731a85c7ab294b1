"""Tests that one action definition yields its CLI command, HTTP route and audit record."""

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Annotated, Any

import click
import msgspec
import pytest
from click.testing import CliRunner

from broker.actions.action import (
    Action,
    ActionDefinition,
    Arguments,
    DoneView,
    Plan,
    ReadAction,
    Report,
)
from broker.actions.backups import RecordBackup
from broker.actions.catalog import ALL, CLIENT_ACTIONS
from broker.actions.fields import ONLY_COMMAND
from broker.cli import action_commands, cli
from broker.cli.output import RepeatableCommand
from broker.errors import Code, Refused
from broker.http.action_endpoints import endpoint
from broker.http.auditing import RECORDS
from broker.http.responses import BadRequest
from broker.wire.access import Role
from docgen.reference.pages import endpoints


class PaintQueue(Action):
    """Paint a queue.

    It dries within a day.
    """

    command = "queue paint"
    method = "POST"
    path = "/queues/{vhost}/{name}/paint"
    role = Role.OPERATOR

    name: str
    colour: str
    arguments: Arguments = msgspec.field(default_factory=dict)
    twice: bool = False

    def plan(self, client: Any) -> Plan:
        return Plan(f"paint queue '{self.name}' {self.colour}")

    def act(self, client: Any) -> DoneView:
        client.painted.append((self.name, self.colour, self.arguments, self.twice))
        return DoneView(2 if self.twice else 1)

    def report(self, client: Any, answer: DoneView) -> Report:
        return Report("painted", {"coats": answer.done})


def test_action_is_served_as_http_endpoint() -> None:
    made = endpoint(PaintQueue, lambda change: change)
    assert (made.method, made.path, made.role) == ("POST", PaintQueue.path, Role.OPERATOR)
    assert made.text == "Paint a queue." and made.view is DoneView
    assert made.body is not None and made.body.needed == "send colour"
    body = msgspec.json.decode(b'{"colour": "red", "twice": true}', type=made.body.type)
    client = SimpleNamespace(painted=[])
    assert made.answer(client, name="q", body=body) == DoneView(2)
    assert client.painted == [("q", "red", {}, True)]
    with pytest.raises(msgspec.ValidationError, match="colour"):
        msgspec.json.decode(b"{}", type=made.body.type)


class ShowWall(ReadAction):
    """Show a wall."""

    command = "wall show"
    path = "/walls/{name}"

    name: str
    colour: str = ""
    short: Annotated[bool, ONLY_COMMAND] = False

    def act(self, client: Any) -> DoneView | None:
        return client.walls.get((self.name, self.colour))

    def text(self, answer: DoneView) -> str:
        return f"{answer.done} bricks"

    def missing(self, client: Any) -> str:
        return f"there is no wall {self.name}"

    def hint(self) -> str:
        return "build one"


def test_read_action_is_served_as_http_endpoint() -> None:
    def fail(change: Any) -> Any:
        raise AssertionError("a read action must not be treated as a change")

    made = endpoint(ShowWall, fail)
    assert (made.method, made.role, made.view) == ("GET", Role.MONITOR, DoneView)
    assert made.body is None and list(made.query or ()) == ["colour"]
    client = SimpleNamespace(walls={("w", "red"): DoneView(7)})
    assert made.answer(client, name="w", colour="red") == DoneView(7)
    with pytest.raises(Refused, match="there is no wall w") as refused:
        made.answer(client, name="w")
    assert refused.value.code == Code.NOT_FOUND


@pytest.mark.parametrize(
    ("words", "ends", "output", "code"),
    [
        ("w --colour red", False, "7 bricks\n", 0),
        ("w --colour red --json", False, '{"done":7}\n', 0),
        ("w", False, "there is no wall w; build one\n", 1),
        ("w --json", False, "null\n", 1),
        ("w --json", True, "Error: there is no wall w; build one\n", 1),
    ],
)
def test_read_action_is_available_as_command(
    words: str, ends: bool, output: str, code: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = SimpleNamespace(walls={("w", "red"): DoneView(7)})
    monkeypatch.setattr(ShowWall, "ends_if_missing", ends)
    monkeypatch.setattr(action_commands, "connected", lambda url: nullcontext(client))
    monkeypatch.setattr(action_commands, "actions_of", lambda kind: [ShowWall])
    group = click.Group("wall")
    action_commands.add_actions(group)
    done = CliRunner().invoke(group, ["show", *words.split()])
    assert (done.output, done.exit_code) == (output, code)


def test_numeric_path_parameter_is_converted_to_int() -> None:
    class MoveShelf(Action):
        """Move a shelf."""

        command = "shelf move"
        method = "DELETE"
        path = "/shelves/{vhost}/{id}"
        role = Role.OPERATOR

        id: int

        def act(self, client: Any) -> DoneView:
            return DoneView(self.id + 1)

    made = endpoint(MoveShelf, lambda change: change)
    assert made.path == r"/shelves/{vhost}/{id:\d+}" and made.query is None
    assert made.answer(None, id="7") == DoneView(8)
    with pytest.raises(BadRequest, match=r"id '9+' is not an integer"):
        made.answer(None, id="9" * 30)


def test_catalog_lists_every_action() -> None:
    found, left = set(), [ActionDefinition]
    while left:
        kind = left.pop()
        left += kind.__subclasses__()
        if hasattr(kind, "command") and kind.__module__.startswith("broker."):
            found.add(kind)
    assert found == {*ALL, RecordBackup}  # which is only a route


ONLY_HTTP = ("task history", "task story", "worker gone")


@pytest.mark.parametrize("action", [a for a in CLIENT_ACTIONS if a.command not in ONLY_HTTP])
def test_action_command_has_matching_help_and_options(action: type[Action]) -> None:
    kind, verb = action.command.split()
    group = cli.commands[kind]
    assert isinstance(group, click.Group)
    command = group.commands[verb]
    assert command.help == action.help() != ""
    names = {parameter.name for parameter in command.params}
    assert ("yes" in names) is action.asks
    assert isinstance(command, RepeatableCommand) is issubclass(action, ReadAction)
    assert ("dry_run" in names) is action.can_be_planned() >= action.asks


@pytest.mark.parametrize("action", ALL)
def test_action_has_operation_id_and_audit_name(action: type[ActionDefinition]) -> None:
    record = RECORDS.get((action.method, action.path))
    if issubclass(action, ReadAction):
        assert record is None and action.method == "GET"
    else:
        assert record is not None and record.did == action.audit_name()
    assert action.operation_id() in {route.name for route in endpoints()}
