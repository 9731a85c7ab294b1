"""The `raftmq exchange` commands, which manage exchanges and their bindings."""

from typing import Any, Final

import click
import msgspec

from broker.cli.action_commands import add_actions
from broker.cli.commands.completion import exchange_names
from broker.cli.connection import connected, json_option, options, print_result, url_option
from broker.cli.output import Group, RepeatableCommand
from broker.errors import NotFound
from broker.tables import Columns, format_item_table, pairs
from broker.wire.status import BindingStatus
lazy from broker.client import Client

BINDINGS: Final[Columns] = {
    "VHOST": lambda each: each.vhost,
    "FROM EXCHANGE": lambda each: each.exchange,
    "ROUTING KEY": lambda each: each.routing_key,
    "TO": lambda b: f"exchange {b.destination}" if b.destination else f"queue {b.queue}",
    "ARGUMENTS": lambda each: pairs(each.arguments),
}

all_bindings_option = click.option(
    "--all",
    "all_of_them",
    is_flag=True,
    help="Include the bindings of exclusive queues. Implied by NAME or --json.",
)


@click.group("exchange", cls=Group)
def exchange() -> None:
    """Manage exchanges and their bindings."""


@exchange.command("bindings", cls=RepeatableCommand)
@click.argument("name", required=False, shell_complete=exchange_names)
@options(all_bindings_option, url_option, json_option)
def list_bindings(name: str | None, all_of_them: bool, url: str, as_json: bool) -> None:
    """List the bindings of exchange NAME, or of all exchanges."""
    show_bindings(url, as_json, "exchange", name, all_of_them=all_of_them)


def show_bindings(
    url: str, as_json: bool, kind: str, name: str | None, *, all_of_them: bool
) -> None:
    """Print the bindings of one queue or exchange, or of all. `kind` is "queue" or "exchange"."""
    wanted: dict[str, Any] = {} if name is None else {kind: name}
    with connected(url) as client:
        told = client.inspect("bindings", **wanted)
        if name is not None and not told and not _exists(client, kind, name):
            raise NotFound(f"there is no {kind} '{name}'")
        hidden = set()
        if name is None and not (all_of_them or as_json):
            queues = client.inspect("queues")
            hidden = {(each["vhost"], each["name"]) for each in queues if each["exclusive"]}
    seen = [
        each
        for each in msgspec.convert(told, list[BindingStatus])
        if (each.vhost, each.queue) not in hidden
    ]
    print_result(seen, as_json, lambda: format_item_table(seen, BINDINGS, kept=4))


def _exists(client: Client, kind: str, name: str) -> bool:
    """Return whether the queue or exchange exists in any virtual host.

    Predeclared exchanges are listed only when a virtual host is specified.
    """
    seen = client.inspect(f"{kind}s")
    if kind == "exchange":
        seen += client.inspect("exchanges", vhost=client.address.vhost)
    return any(each["name"] == name for each in seen)


add_actions(exchange)
