"""The `raftmq key` commands, which configure fairness keys. `raftmq queue keys` lists them."""

from __future__ import annotations

import click

from broker.cli.action_commands import add_actions
from broker.cli.output import Group


@click.group("key", cls=Group)
def key() -> None:
    """Compare fairness keys (tenants), and limit, hold or purge one."""


add_actions(key)
