"""Actions that list, create and delete exchanges."""

from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from broker.actions.action import (
    Action,
    Arguments,
    CheckedView,
    DoneView,
    Plan,
    ReadAction,
    Report,
)
from broker.actions.fields import ONLY_COMMAND
from broker.core.metadata.routing import PREDECLARED
from broker.tables import Columns, format_item_table, kind_text, pairs
from broker.wire.access import Role
from broker.wire.base import displayable_table, equivalent
from broker.wire.status import ExchangeStatus
lazy from broker.actions.rehearsal import Rehearsal
lazy from broker.client import Client

EXCHANGE: Final = "/exchanges/{vhost}/{name}"
EXCHANGES: Final[Columns] = {
    "VHOST": lambda each: each.vhost,
    "NAME": lambda each: each.name,
    "TYPE": lambda each: each.kind,
    "KIND": lambda each: kind_text(each, "durable", "auto_delete", "internal"),
    "POLICY": lambda each: each.policy,
    "ARGUMENTS": lambda each: pairs(each.arguments),
}


class ListExchanges(ReadAction):
    """List the exchanges in all virtual hosts.

    The default exchange and the predeclared amq.* exchanges are listed only with --all or --json.
    """

    command = "exchange list"
    path = "/exchanges"
    operation_name = "listExchanges"

    all: Annotated[
        bool,
        Meta(description="Include the default and predeclared exchanges."),
        ONLY_COMMAND,
    ] = False

    def act(self, client: Client) -> list[ExchangeStatus]:
        return msgspec.convert(client.inspect("exchanges"), list[ExchangeStatus])

    def text(self, answer: list[ExchangeStatus]) -> str:
        seen = [each for each in answer if self.all or each.name not in PREDECLARED]
        return format_item_table(seen, EXCHANGES)


class CreateExchange(Action):
    """Create an exchange, unless it already exists.

    An existing exchange must have the same type. Exits with 1 if it lacks a given argument.
    """

    command = "exchange create"
    method = "PUT"
    path = EXCHANGE
    role = Role.APP
    operation_name = "declareExchange"
    body_name = "NewExchange"
    record = "declare exchange"
    is_routine = True

    name: str
    type: Annotated[
        Literal["direct", "fanout", "topic", "headers"],
        Meta(description="The exchange type, which determines routing."),
    ] = "direct"
    arguments: Arguments = msgspec.field(default_factory=dict)

    def act(self, client: Client) -> CheckedView:
        client.declare_exchange(self.name, self.type, arguments=self.arguments or None)
        if not self.arguments:
            return CheckedView(1)
        given = displayable_table(self.arguments)
        rows = client.inspect("exchanges", vhost=client.address.vhost)
        stored = next((row["arguments"] for row in rows if row["name"] == self.name), given)
        if names := [name for name in given if not equivalent(stored.get(name), given[name])]:
            reason = f"exchange '{self.name}' already exists, and keeps its own value of "
            return CheckedView(1, True, reason + ", ".join(names))
        return CheckedView(1)

    def report(self, client: Client, answer: CheckedView) -> Report:
        text = answer.reason or f"declared exchange '{self.name}'"
        shown = {"exchange": self.name, "type": self.type}
        return Report(text, shown, is_incomplete=answer.incomplete)


class DeleteExchange(Action):
    """Delete an exchange and its bindings. Queues and their messages are kept."""

    command = "exchange delete"
    method = "DELETE"
    path = EXCHANGE
    role = Role.APP
    asks = True

    name: str

    def plan(self, client: Client) -> Plan:
        client.declare_exchange(self.name, passive=True)  # fail on a mistyped name
        return Plan(f"delete exchange '{self.name}' and its bindings", {"exchange": self.name})

    def rehearse(self, client: Client) -> None:
        Rehearsal(client).delete_exchange(self.name)

    def act(self, client: Client) -> DoneView:
        client.declare_exchange(self.name, passive=True)
        client.delete_exchange(self.name)
        return DoneView()

    def report(self, client: Client, answer: DoneView) -> Report:
        return Report(f"deleted exchange '{self.name}'", {"exchange": self.name})


ACTIONS: Final = (ListExchanges, CreateExchange, DeleteExchange)
