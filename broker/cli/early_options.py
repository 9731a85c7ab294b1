"""Allows common options before the command name by moving them after it.

For example, `raftmq --context prod queue show celery` is rewritten to `raftmq queue show --context
prod celery`. The command itself then parses the options, and reports the usual error for an option
that it does not support.
"""

from collections.abc import Sequence
from typing import Final

import click

from broker.cli.contexts import context_names
from broker.cli.output import EVERY_S, FORMATS, is_interval

OPTIONS: Final[Sequence[click.Option]] = (
    click.Option(["--url"], help="Any address of the cluster."),
    click.Option(
        ["--context"],
        metavar="NAME",
        shell_complete=context_names,
        help="Use a cluster saved with `raftmq context add`.",
    ),
    click.Option(["-o", "--output"], type=click.Choice(FORMATS), help="Output format."),
    click.Option(["--json"], is_flag=True, help="Same as -o json."),
    click.Option(["--watch"], metavar="[SECONDS]", help="Repeat the command until Ctrl-C."),
    click.Option(
        ["--dry-run"], is_flag=True, help="Show what would be done, without changing anything."
    ),
    click.Option(["--yes"], is_flag=True, help="Do not ask for confirmation."),
)
"""The common options, declared here for help and completion only. Each command parses its own."""
_KNOWN: Final = {name: option for option in OPTIONS for name in option.opts}


def move_options(root: click.Group, words: Sequence[str]) -> list[str]:
    """Return the arguments with common options moved after the command name.

    If there is no command, the options are dropped, because the group only prints its help.
    """
    command: click.Command = root
    path: list[str] = []
    early: list[str] = []
    rest = list(words)
    while isinstance(command, click.Group) and not command.invoke_without_command:
        while taken := _first_option(rest):
            early += taken
        if not rest or rest[0] not in command.commands:
            return [*path, *rest]
        command = command.commands[rest[0]]
        path.append(rest.pop(0))
    return [*path, *early, *rest]


def _first_option(rest: list[str]) -> list[str]:
    """Pop and return a leading common option and its value, or return [] if there is none."""
    name, equals, _ = rest[0].partition("=") if rest else ("", "", "")
    if name.startswith("-o"):
        name, equals = "-o", equals or name[2:]
    if name not in _KNOWN:
        return []
    after = rest[1] if len(rest) > 1 else None
    if name == "--watch" and not equals:
        has_length = after is not None and is_interval(after)
        del rest[: 1 + has_length]
        return [f"--watch={after if has_length else f'{EVERY_S:g}'}"]
    count = 1 if equals or _KNOWN[name].is_flag else 2
    if count > len(rest):
        return []
    taken = rest[:count]
    del rest[:count]
    return taken
