"""`raftmq policy ...`: shows and changes the settings of queues and exchanges by their names."""

from __future__ import annotations

import click

from broker.cli.action_commands import add_actions
from broker.cli.output import Group


@click.group("policy", cls=Group)
def policy() -> None:
    """Show and change policies."""


add_actions(policy)
