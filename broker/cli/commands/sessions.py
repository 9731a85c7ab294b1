"""The `raftmq session` commands, which list and end client sessions."""

from typing import Final

import click

from broker.actions.session_list import list_session_usage
from broker.cli.action_commands import add_actions
from broker.cli.connection import connected, json_option, print_result, url_option
from broker.cli.output import Group, RepeatableCommand
from broker.tables import Columns, format_item_table

SESSIONS: Final[Columns] = {
    "SESSION": lambda each: each.id,
    "CLIENT": lambda each: each.program,
    "HOST": lambda each: each.host,
    "PID": lambda each: each.pid,
    "MESSAGES": lambda each: each.messages,
    "LOCKS": lambda each: each.locks,
    "USER": lambda each: each.user,
    "VHOST": lambda each: each.vhost,
    "NODE": lambda each: each.node,
    "CONNECTED": lambda each: "unresponsive" if each.unresponsive else each.connected,
}


@click.group("session", cls=Group)
def session() -> None:
    """List and end client sessions."""


@session.command("list", cls=RepeatableCommand)
@url_option
@json_option
def list_sessions(url: str, as_json: bool) -> None:
    """List the client sessions in all virtual hosts.

    MESSAGES counts a session's unacknowledged messages. MESSAGES and LOCKS are shown only for the
    virtual host of --url. A Celery worker has several sessions; to see one line per worker, use
    `raftmq worker list`.
    """
    with connected(url) as client:
        seen = list_session_usage(client)
    print_result(seen, as_json, lambda: format_item_table(seen, SESSIONS))


add_actions(session)
