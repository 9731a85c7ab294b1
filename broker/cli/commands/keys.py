"""`raftmq key ...`: changes single keys of a queue. `raftmq queue keys` lists them."""

from __future__ import annotations

import click

from broker.cli.action_commands import add_actions
from broker.cli.output import Group


@click.group("key", cls=Group)
def key() -> None:
    """Change the weight and limits of a key, or hold it."""


add_actions(key)
