"""The `raftmq security` commands, which enable and disable authentication."""

from typing import Final

import click
import msgspec

from broker.cli.connection import connected, json_option, options, print_result, url_option
from broker.cli.output import Group, RepeatableCommand
from broker.cli.terminal import echo
from broker.errors import AccessRefused, SessionExpired
from broker.tables import Columns, format_item_table
from broker.text.formatting import printable
from broker.wire.access import SecurityView, describe_locked_out

CUT_OFF: Final[Columns] = {
    "SESSION": lambda each: each.id,
    "NODE": lambda each: each.node,
    "HOST": lambda each: each.client.get("hostname"),
    "PID": lambda each: each.client.get("pid"),
    "NAME": lambda each: each.client.get("name") or None,
    "USER": lambda each: each.user,
    "VHOST": lambda each: each.vhost,
}
LACKING: Final[Columns] = {
    "NODE": lambda each: each[0],
    "MISSING": lambda each: "no response" if each[1] is None else ", ".join(each[1]),
}


@click.group("security", cls=Group)
def security() -> None:
    """Enable or disable authentication."""


@security.command("status", cls=RepeatableCommand)
@options(url_option, json_option)
def status(url: str, as_json: bool) -> None:
    """Show whether security is on, and which clients and nodes it would lock out."""
    with connected(url) as client:
        seen = without_session(client.security(), client.session)
    print_result(msgspec.to_builtins(seen), as_json, lambda: describe(seen))


@security.command("on")
@click.option("--force", is_flag=True, help="Disconnect the clients and nodes that are not ready.")
@url_option
def on(force: bool, url: str) -> None:
    """Require clients to log in and nodes to prove that they have the cluster secret.

    The command fails if it would lock out a connected client or node, unless you use --force.
    """
    with connected(url) as client:
        seen = client.security()
        own = [each.why for each in seen.sessions if each.id == client.session]
        others = without_session(seen, client.session)
        if own and not seen.on and not force:
            raise click.ClickException(
                f"this command itself would be disconnected, so nothing was changed: {own[0]}"
            )
        faults = describe_locked_out(others)
        if faults and not force:
            raise click.ClickException(
                f"{faults} would be disconnected, so nothing was changed: run `raftmq security "
                "status` to list them, or add --force to disconnect them"
            )
        try:
            client.set_security(True)
        except AccessRefused, SessionExpired:
            # The change itself closes this session, possibly before the confirmation arrives.
            if not own or seen.on or not _is_locked_out(url):
                raise
    lost = f"; disconnected: {faults}" if faults else ""
    echo(f"security is on: clients must log in{lost}")


def _is_locked_out(url: str) -> bool:
    try:
        with connected(url):
            return False
    except click.ClickException as error:
        return isinstance(error.__cause__, AccessRefused)


@security.command("off")
@url_option
def off(url: str) -> None:
    """Accept clients without authentication.

    Remote clients must still log in, unless their node has --allow-anonymous.
    """
    with connected(url) as client:
        seen = client.security()
        client.set_security(False)
    echo(_describe_state(msgspec.structs.replace(seen, on=False)))


def _describe_state(seen: SecurityView) -> str:
    if seen.on:
        return "security is on: clients must log in"
    if not seen.required_by:
        return "security is off: anyone who can reach a node can use it"
    responding = (node for node, lacks in seen.nodes.items() if lacks is not None)
    others = ", ".join(node for node in responding if node not in seen.required_by)
    text = f"security is off: only remote clients of {', '.join(seen.required_by)} must log in"
    return f"{text}; anyone who can reach {others} has full access" if others else text


def without_session(seen: SecurityView, session: int) -> SecurityView:
    """Return the security status with `session` omitted. This is normally the CLI's own session."""
    others = [each for each in seen.sessions if each.id != session]
    return msgspec.structs.replace(seen, sessions=others)


def describe(seen: SecurityView) -> str:
    """Format the security status for a terminal."""
    lacking = [node for node in seen.nodes.items() if node[1] is None or node[1]]
    parts = [_describe_state(seen)]
    # Group clients by reason, because many share the same long explanation.
    for why in dict.fromkeys(each.why for each in seen.sessions):
        alike = [each for each in seen.sessions if each.why == why]
        count = "1 client" if len(alike) == 1 else f"{len(alike):,} clients"
        parts.append(f"{count}: {printable(why)}\n{format_item_table(alike, CUT_OFF)}")
    if lacking:
        parts.append(format_item_table(lacking, LACKING))
    if not seen.on and len(parts) == 1:
        parts.append("All clients and nodes are ready for `raftmq security on`.")
    return "\n\n".join(parts)
