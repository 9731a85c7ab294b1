"""Generates commands from node actions. Each command posts an HTTP request to any node.

A command asks for confirmation if its action requires it and --yes was not given. It then posts the
request and prints the node's response. With --dry-run, it only prints the action's plan.
"""

from typing import Any

import click
import msgspec

from broker.actions.nodes import ACTIONS, NodeAction
from broker.cli.action_commands import field_names, parameters
from broker.cli.confirmation import confirm, dry_run_option, yes_option
from broker.cli.node_requests import request_any_node, url_option
from broker.cli.terminal import echo
from broker.errors import Refused


def add_node_actions(group: click.Group) -> None:
    """Add a command for each node action to the group."""
    for action in ACTIONS:
        group.add_command(_command(action), action.verb())


def _command(action: type[NodeAction]) -> click.Command:
    def run(url: str, dry_run: bool = False, yes: bool = False, **given: Any) -> None:
        _run(action(**field_names(action, given)), url, dry_run=dry_run, yes=yes)

    parts = parameters(action)
    if action.can_be_planned():
        parts += [dry_run_option, yes_option]
    for part in reversed([*parts, url_option]):
        run = part(run)
    return click.command(action.verb(), help=action.help())(run)


def _run(action: NodeAction, url: str, *, dry_run: bool, yes: bool) -> None:
    try:
        plan = action.plan(lambda path: request_any_node(url, path))
    except Refused as error:
        raise click.ClickException(str(error)) from error
    if plan is not None:
        if plan.table:
            echo(f"{plan.table}\n")
        if dry_run:
            _validate(action, url)
            echo(f"{plan.text}; nothing was changed")
            return
        if plan.question:
            confirm(
                f"{plan.text}. {plan.question}", yes=yes, alone=not plan.confirms_without_terminal
            )
    answer = request_any_node(url, action.path, msgspec.json.encode(action.request()))
    echo(msgspec.json.decode(answer, type=dict[str, str])["done"])


def _validate(action: NodeAction, url: str) -> None:
    """Have the leader evaluate the change. A node of 0.5.0 rejects the field, and does nothing."""
    request = msgspec.structs.replace(action.request(), dry_run=True)
    try:
        request_any_node(url, action.path, msgspec.json.encode(request))
    except click.ClickException as error:
        if "unknown field `dry_run`" not in error.message:
            raise
