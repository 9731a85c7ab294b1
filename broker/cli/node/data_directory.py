"""The --data-dir option, and error handling for commands that open a stopped node's data."""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click

from broker.cli.terminal import echo
from broker.errors import ConfigError
from raftlog.store_errors import StoreError, StoreLocked, StoreTooNew, StoreUnusable


def directory(text: str) -> str:
    """Convert a directory option, expanding ~ and variables such as $HOME like a shell."""
    meant = os.path.expandvars(os.path.expanduser(text))
    if meant == text and "$" not in text:
        return text
    if Path(text).exists():
        if meant != text:
            echo(
                f"raftmq: {text!r} is an existing directory and is used instead of {meant!r}",
                err=True,
            )
        return text
    unset = re.search(r"\$\{?(\w+)", meant)
    if unset is not None:
        raise click.BadParameter(f"{text!r} uses ${unset[1]}, which is not set")
    return meant


data_dir_option = click.option(
    "--data-dir",
    envvar="RAFTMQ_DATA_DIR",
    type=directory,
    show_envvar=True,
    default="raftmq-data",
    show_default=True,
    help="The node's data directory.",
)


@contextmanager
def directory_errors() -> Iterator[None]:
    """Convert storage errors in this block into command errors.

    The exit code is 2 if the data directory is locked, unusable or from a later version, and 1 for
    any other storage error.
    """
    try:
        yield
    except (StoreLocked, StoreUnusable, StoreTooNew) as error:
        raise ConfigError(str(error)) from error
    except StoreError as error:
        raise click.ClickException(str(error)) from error
