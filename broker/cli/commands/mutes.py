"""The `raftmq warning` commands, which mute health warnings."""

from __future__ import annotations

import click

from broker.cli.action_commands import add_actions
from broker.cli.output import Group


@click.group("warning", cls=Group)
def warning() -> None:
    """Mute and unmute health warnings."""


add_actions(warning)
