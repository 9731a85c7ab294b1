"""Rejects command-line input that click would silently drop.

click keeps only the last value of a repeated option, and most commands treat an empty value like a
missing one, so `--task "$UNSET"` would select every task. Every `raftmq` command
applies these checks before click parses its arguments.
"""

from collections.abc import Mapping, Sequence
from copy import copy
from typing import Final

import click

from broker.text.formatting import excerpt

EMPTY_OPTIONS: Final = frozenset({"--domain", "--exchange", "--note", "--routing-key"})
"""Options for which the empty string is a valid value, such as the default exchange."""
EMPTY_PARAMETERS: Final = frozenset(
    {
        ("cache delete", "key"),
        ("cache show", "key"),
        ("exchange bindings", "name"),
        ("key hold", "key"),
        ("key set", "key"),
        ("lock list", "prefix"),
        ("policy set", "pattern"),
        ("publish", "body"),
        ("publish", "key"),
        ("task list", "after"),
    }
)
"""Parameters that may be empty in specific commands, as (command, parameter name)."""

Values = Mapping[click.Parameter, Sequence[str]]


class NodeSetting(click.Option):
    """An option that configures a node.

    Service files and manifests override these by repeating them, and templates leave optional ones
    empty. A node must still start after an upgrade, so a repetition only causes a warning, and an
    empty value is left to the validation of `Config`.
    """


def given_values(context: click.Context, words: Sequence[str]) -> Values:
    """Return all values that the command line gives for each of the command's parameters.

    If the command line cannot be parsed, return an empty mapping and leave the error to click.
    """
    collectors = {param: copy(param) for param in context.command.params}
    for collector in collectors.values():
        if isinstance(collector, click.Option) and not collector.is_flag:
            collector.multiple = True
    command = click.Command(None, params=list(collectors.values()))
    try:
        parsed, _, _ = command.make_parser(context).parse_args(list(words))
    except click.UsageError:
        return {}
    values = {}
    for param in collectors:
        value = parsed.get(param.name or "")
        items = value if isinstance(value, list | tuple) else [value]
        if strings := [item for item in items if isinstance(item, str)]:
            values[param] = strings
    return values


def check_values(context: click.Context, given: Values) -> None:
    """Raise `click.UsageError` for an empty value or an option repeated with different values."""
    command = context.command_path.partition(" ")[2]
    for param, values in given.items():
        is_option = isinstance(param, click.Option)
        name = max(param.opts, key=len) if is_option else param.human_readable_name.strip("[].")
        is_repeated = is_option and not param.multiple and len(set(values)) > 1
        if isinstance(param, NodeSetting):
            if is_repeated:
                click.echo(f"raftmq: {name} is repeated; the last value applies", err=True)
            continue
        # The messages do not show values, because a URL may contain a password.
        if is_repeated:
            context.fail(f"{name} is repeated with different values; it takes only one")
        may_be_empty = name in EMPTY_OPTIONS or (command, param.name) in EMPTY_PARAMETERS
        if "" in values and not may_be_empty:
            context.fail(
                f"{name} is empty: give it a value{'' if param.required else ', or omit it'}"
            )
        if param.multiple and "=" in (param.metavar or ""):
            _check_pairs(context, name, values)


def _check_pairs(context: click.Context, option: str, pairs: Sequence[str]) -> None:
    seen: dict[str, str] = {}
    for name, _, value in (pair.partition("=") for pair in pairs):
        if seen.setdefault(name, value) != value:
            context.fail(f"{option} sets {excerpt(name)} twice, to different values")
