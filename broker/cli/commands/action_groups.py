"""The command groups whose commands are all generated from `broker.actions`."""

import click

from broker.cli.action_commands import add_actions
from broker.cli.output import Group


@click.group("cache", cls=Group)
def cache() -> None:
    """Inspect caches and delete keys."""


add_actions(cache)


@click.group("deploy", cls=Group)
def deploy() -> None:
    """Record and list deploy markers."""


add_actions(deploy)


@click.group("key", cls=Group)
def key() -> None:
    """Compare fairness keys (tenants), and limit, hold or purge one."""


add_actions(key)


@click.group("warning", cls=Group)
def warning() -> None:
    """Mute and unmute health warnings."""


add_actions(warning)


@click.group("policy", cls=Group)
def policy() -> None:
    """Apply settings to queues and exchanges by name pattern."""


add_actions(policy)


@click.group("schedule", cls=Group)
def schedule() -> None:
    """Manage periodic tasks, and list tasks with an ETA."""


add_actions(schedule)
