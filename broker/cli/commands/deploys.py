"""The `raftmq deploy` commands, which record and list deploy markers."""

from __future__ import annotations

import click

from broker.cli.action_commands import add_actions
from broker.cli.output import Group


@click.group("deploy", cls=Group)
def deploy() -> None:
    """Record and list deploy markers."""


add_actions(deploy)
