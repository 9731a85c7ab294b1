"""The `raftmq schedule` commands."""

from __future__ import annotations

import click

from broker.cli.action_commands import add_actions
from broker.cli.output import Group


@click.group("schedule", cls=Group)
def schedule() -> None:
    """Manage periodic tasks, and list tasks with an ETA."""


add_actions(schedule)
