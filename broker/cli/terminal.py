"""Prints a command's output, which may contain untrusted input such as queue and task names.

Commands print only through this module, so that no application can control the terminal.
"""

import sys

import click
import msgspec

from broker.escaping import escape_controls, escape_json


def echo(text: str = "", *, err: bool = False, nl: bool = True) -> None:
    """Like `click.echo`, with control characters escaped."""
    click.echo(escape_controls(text), err=err, nl=nl)


def echo_json(value: object, *, indent: int = 0, nl: bool = True) -> None:
    """Print a value as JSON, which is UTF-8 in every locale."""
    data = msgspec.json.encode(value)
    text = (msgspec.json.format(data, indent=indent) if indent else data).decode()
    click.echo(escape_json(text).encode(), nl=nl)


def echo_body(data: bytes) -> None:
    """Print a message body: as escaped text on a terminal, and otherwise unchanged."""
    if sys.stdout.isatty():
        echo(data.decode("utf-8", "backslashreplace").replace("\r\n", "\n"))
    else:
        click.echo(data)
