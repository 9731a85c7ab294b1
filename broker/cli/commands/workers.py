"""`raftmq worker ...`: shows Celery's workers."""

from __future__ import annotations

import click

from broker.cli.action_commands import add_actions
from broker.cli.output import Group


@click.group("worker", cls=Group)
def worker() -> None:
    """Show the Celery workers that went away."""


add_actions(worker)
