"""`raftmq deploy ...`: marks and lists the deploys of an application."""

from __future__ import annotations

import click

from broker.cli.action_commands import add_actions
from broker.cli.output import Group


@click.group("deploy", cls=Group)
def deploy() -> None:
    """Mark and list the deploys of an application."""


add_actions(deploy)
