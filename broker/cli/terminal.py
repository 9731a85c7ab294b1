"""Safely prints text that may contain untrusted input, such as queue and task names."""

import re
from typing import Final

import click

_UNSAFE: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]")
"""Control characters except tab and newline, bidirectional controls, and lone surrogates."""


def escape_controls(text: str) -> str:
    r"""Replace characters that a terminal would interpret with escapes such as `\x1b`."""
    return _UNSAFE.sub(lambda found: ascii(found[0])[1:-1], text)


def echo(text: str, *, err: bool = False) -> None:
    """Like `click.echo`, with control characters escaped."""
    click.echo(escape_controls(text), err=err)
