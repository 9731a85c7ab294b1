"""The `raftmq cluster` commands, which manage the members and limits of a running cluster.

Most commands send an HTTP request to any one node, which responds once it has applied the change.
"""

import click
import msgspec

from broker.actions.nodes_as_text import describe
from broker.cli.action_commands import add_actions
from broker.cli.commands.check_stop import check_stop
from broker.cli.commands.log_level import log_level
from broker.cli.node_commands import add_node_actions
from broker.cli.node_requests import request_any_node, url_option
from broker.cli.output import Group, RepeatableCommand, is_repeated, json_option, print_result
from broker.tables import table
from broker.wire.status import decode_cluster
lazy from broker.client.session.checks import count


@click.group("cluster", cls=Group)
def cluster() -> None:
    """Manage cluster members and limits.

    \b
    To move to larger machines without downtime, repeat for each new one:
      raftmq init --add mq4       with the cluster file; then run `raftmq install` on mq4
      raftmq cluster members      wait for n4 to be a member, and for "settled"
      raftmq cluster remove n1    an old node, which then shuts down

    Without a cluster file, run `raftmq cluster add n4 192.0.2.4:7651 --promote`, and start n4.

    Before you remove the last old node, update the URLs in your applications. Running clients
    discover the new addresses automatically, but newly started ones do not.
    """


@cluster.command("limits", cls=RepeatableCommand)
@click.option(
    "--set",
    "changes",
    multiple=True,
    metavar="NAME=NUMBER",
    help="Change a limit, such as queues_max=50000. Can be repeated.",
)
@url_option
@json_option
def limits(changes: tuple[str, ...], url: str, as_json: bool) -> None:
    """Show or change the cluster's limits."""
    if changes and is_repeated():
        raise click.UsageError("use either --set or --watch, not both")
    wanted = dict(map(_change, changes))
    body = msgspec.json.encode(wanted) if wanted else None
    in_force = msgspec.json.decode(
        request_any_node(url, "/cluster/limits", body), type=dict[str, int]
    )
    rows = list(in_force.items())
    lines = [{"limit": name, "value": value} for name, value in rows]
    print_result(in_force, as_json, lambda: table(("LIMIT", "VALUE"), rows), lines)


@cluster.command("members", cls=RepeatableCommand)
@url_option
@json_option
def members(url: str, as_json: bool) -> None:
    """List the cluster's nodes and the shards that each one stores."""
    seen = decode_cluster(request_any_node(url, "/cluster/members"))
    print_result(seen, as_json, lambda: describe(seen), seen.nodes)


cluster.add_command(check_stop)
cluster.add_command(log_level)


def _change(text: str) -> tuple[str, int]:
    name, sign, value = text.partition("=")
    try:
        return name, count(value if name and sign else "")
    except ValueError as error:
        hint = f"{text!r} is not valid; use name=number"
        raise click.BadParameter(hint, param_hint="--set") from error


add_node_actions(cluster)
add_actions(cluster)
