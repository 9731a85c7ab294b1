"""`raftmq cache ...`: shows caches and their keys, and deletes keys."""

from __future__ import annotations

import click

from broker.cli.action_commands import add_actions
from broker.cli.output import Group


@click.group("cache", cls=Group)
def cache() -> None:
    """Show caches, and delete their keys."""


add_actions(cache)
