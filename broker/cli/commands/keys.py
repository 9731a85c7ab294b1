"""The `raftmq key` commands, which configure fairness keys. `raftmq queue keys` lists them."""

from __future__ import annotations

import click

from broker.cli.action_commands import add_actions
from broker.cli.output import Group


@click.group("key", cls=Group)
def key() -> None:
    """Set the weight and limits of a fairness key (tenant), or put it on hold."""


add_actions(key)
