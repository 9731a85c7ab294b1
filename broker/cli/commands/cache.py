"""The `raftmq cache` commands."""

from __future__ import annotations

import click

from broker.cli.action_commands import add_actions
from broker.cli.output import Group


@click.group("cache", cls=Group)
def cache() -> None:
    """Inspect caches and delete keys."""


add_actions(cache)
