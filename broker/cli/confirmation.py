"""Confirmation prompts for commands that make irreversible changes.

--yes               skip the prompt
--dry-run           only show what would be done
with a terminal     prompt; any answer but yes changes nothing and exits with 1
without a terminal  exit with 2, except for a few commands that proceed without a prompt
"""

import sys
from collections.abc import Callable
from typing import Any

import click

from broker.cli.progress import progress_hidden
from broker.cli.terminal import echo
from broker.escaping import escape_controls

yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
dry_run_option = click.option(
    "--dry-run", is_flag=True, help="Show what would be done, without changing anything."
)


class Declined(click.ClickException):
    """The user did not confirm the change."""


class Interrupted(Declined):
    """The user pressed Ctrl-C or Ctrl-D at the prompt."""

    exit_code = 130


def confirm(question: str, *, yes: bool, alone: bool = False) -> None:
    """Ask for confirmation, and raise `Declined` unless the user agrees.

    Args:
        yes: Skip the prompt.
        alone: Without a terminal, proceed instead of raising `UsageError`.
    """
    if yes:
        return
    if not sys.stdin.isatty():
        if alone:
            return
        raise click.UsageError(
            f"{question} Cannot ask for confirmation without a terminal: add --yes or --dry-run"
        )
    try:
        with progress_hidden():
            agreed = click.confirm(escape_controls(question), err=True)
    except click.Abort:
        echo(err=True)  # end the prompt's line
        raise Interrupted("interrupted: nothing was changed") from None
    if not agreed:
        raise Declined("nothing was changed")


def prompt(question: str, **how: Any) -> str:
    """Prompt the user for a string. Keyword arguments are passed to `click.prompt`."""
    ask: Callable[..., Any] = click.prompt
    with progress_hidden():
        return str(ask(escape_controls(question), err=True, **how))
