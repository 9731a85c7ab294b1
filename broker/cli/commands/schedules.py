"""`raftmq schedule ...`: shows the periodic tasks, and the tasks with an ETA."""

from __future__ import annotations

import click

from broker.cli.action_commands import add_actions
from broker.cli.output import Group


@click.group("schedule", cls=Group)
def schedule() -> None:
    """Show the periodic tasks, and the tasks with an ETA."""


add_actions(schedule)
