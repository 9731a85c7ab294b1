"""Asks for confirmation before a command makes a change that cannot be undone.

--yes               do not ask
--dry-run           only show what would be done
with a terminal     ask; after any answer except yes, nothing changes and the exit code is 1
without a terminal  end with exit code 2; a few commands continue without the question
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

import click

from broker.cli.progress import without_line
from broker.cli.terminal import escape_controls

yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
dry_run_option = click.option("--dry-run", is_flag=True, help="Only show what would be done.")


class Declined(click.ClickException):
    """The user did not confirm the change."""


class Interrupted(Declined):
    """The user pressed Ctrl-C or Ctrl-D at the question."""

    exit_code = 130


def confirm(question: str, *, yes: bool, alone: bool = False) -> None:
    """Ask for confirmation. Raise `Declined` unless the answer is yes.

    yes: do not ask. alone: without a terminal, continue instead of raising a `UsageError`.
    """
    if yes:
        return
    if not sys.stdin.isatty():
        if alone:
            return
        raise click.UsageError(
            f"{question} The command cannot ask here, because there is no terminal: add --yes or "
            "--dry-run"
        )
    try:
        with without_line():
            agreed = click.confirm(escape_controls(question), err=True)
    except click.Abort:
        click.echo(err=True)  # end the line of the question
        raise Interrupted("interrupted: nothing was changed") from None
    if not agreed:
        raise Declined("nothing was changed")


def prompt(question: str, **how: Any) -> str:
    """Ask the user for a text, and return it. how: options of `click.prompt`."""
    ask: Callable[..., Any] = click.prompt
    with without_line():
        return str(ask(escape_controls(question), err=True, **how))
