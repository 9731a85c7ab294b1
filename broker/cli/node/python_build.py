"""Warns if this Python was built without optimization, which is the default of pyenv."""

from __future__ import annotations

import shlex
import sys
import sysconfig

import click

SLOW = (
    "this Python was built without optimization, which makes a confirmed publish some 15 % slower. "
    "Use the Python of your system, or build one with --enable-optimizations"
)


def is_slow(arguments: str | None) -> bool:
    """Whether Python was built without optimization.

    arguments: the options of `configure`; None on Windows, where all builds are optimized. A Python
    with the prefix /usr is from a Linux distribution, which may optimize it without this option.
    """
    if arguments is None:
        return False
    given = shlex.split(arguments)
    return "--enable-optimizations" not in given and "--prefix=/usr" not in given


def is_slow_here() -> bool:
    """Whether the running Python was built without optimization."""
    return is_slow(sysconfig.get_config_var("CONFIG_ARGS"))


def tell_slow_build(*, err: bool = False) -> None:
    """Print the warning if this Python is slow. err: print to stderr."""
    if is_slow_here():
        click.echo(f"{sys.base_prefix}: {SLOW}", err=err)
