"""The `raftmq policy` commands, which apply settings to queues and exchanges by name pattern."""

from __future__ import annotations

import click

from broker.cli.action_commands import add_actions
from broker.cli.output import Group


@click.group("policy", cls=Group)
def policy() -> None:
    """Apply settings to queues and exchanges by name pattern."""


add_actions(policy)
