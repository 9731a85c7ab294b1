"""Lists the command-line interface: commands, arguments, options, choices and variables.

Example:
    command raftmq queue purge
    argument raftmq queue purge 1 NAME
    option raftmq node --port integer
    choice raftmq policy set --apply-to queues
    variable raftmq node --port RAFTMQ_PORT
"""

from collections.abc import Iterator

import click
from celery.bin.worker import worker

from broker.cli import cli
from raftmq.celery_plugin import raftmq

_KINDS = {
    "integer range": "integer",
    "float range": "float",
    "comma separated list": "text",
    "directory": "text",
    "file": "text",
    "filename": "text",
    "path": "text",
}


def lines() -> Iterator[str]:
    """Yield the lines for `raftmq`, `celery raftmq` and RaftMQ's `celery worker` options."""
    yield from _command_lines("raftmq", cli)
    for name, command in raftmq.commands.items():
        yield from _command_lines(f"celery raftmq {name}", command)
    for option in worker.params:
        if option.opts[0].startswith("--raftmq-"):
            yield from _option_lines("celery worker", option)


def _command_lines(path: str, command: click.Command) -> Iterator[str]:
    yield f"command {path}"
    position = 0
    for parameter in command.params:
        if isinstance(parameter, click.Argument):
            position += 1
            need = "" if parameter.required else " optional"
            many = "" if parameter.nargs == 1 else " many"
            yield f"argument {path} {position} {parameter.name}{need}{many}"
        else:
            yield from _option_lines(path, parameter)
    if isinstance(command, click.Group):
        for name, below in command.commands.items():
            yield from _command_lines(f"{path} {name}", below)


def _option_lines(path: str, option: click.Parameter) -> Iterator[str]:
    kind = option.type
    word = "flag" if getattr(option, "is_flag", False) else _KINDS.get(kind.name, kind.name)
    word += f"{' many' if option.multiple else ''}{' required' if option.required else ''}"
    for name in (*option.opts, *option.secondary_opts):
        yield f"option {path} {name} {word}"
    name = max(option.opts, key=len)
    if isinstance(kind, click.Choice):
        yield from (f"choice {path} {name} {choice}" for choice in kind.choices)
    variables = option.envvar or ()
    for variable in (variables,) if isinstance(variables, str) else variables:
        for each in (name,) if isinstance(variables, str) else option.opts:
            yield f"variable {path} {each} {variable}"
