"""The `raftmq node rebuild` command, which has a node's data replaced from the other nodes."""

import errno
import os
from pathlib import Path

import click

from broker.cli.confirmation import confirm, dry_run_option, yes_option
from broker.cli.node.data_directory import data_dir_option
from broker.cli.terminal import echo
from broker.errors import ConfigError
lazy from broker.server.markers import Marker
lazy from raftlog.store.environment import DATA_FILE, LOCK_FILE


@click.command("rebuild")
@data_dir_option
@yes_option
@dry_run_option
def rebuild(data_dir: str, yes: bool, dry_run: bool) -> None:
    """Replace a node's data with a compact copy from the other nodes.

    A running node starts as soon as every shard has a majority without it, and a stopped node after
    you start it. Until then, its data is untouched. `raftmq status` shows the progress.

    This needs at least three replicas. On a single server, use `raftmq node compact`.
    """
    path = Path(data_dir)
    try:
        names = {each.name for each in path.iterdir()} - {"lost+found"}
        if names and not names & {DATA_FILE, LOCK_FILE, Marker.REQUESTED.value}:
            raise ConfigError(f"{path} is not the data directory of a node: correct --data-dir")
        plan = f"The data in {path} will be replaced with that of the other nodes."
        if not names:
            echo(
                f"warning: {path} is empty; check --data-dir unless the node has lost its data",
                err=True,
            )
        if why := Marker.KEEP.read(path):
            plan += f" It may be the only copy of confirmed tasks: {why}."
        if dry_run:
            if not os.access(path, os.W_OK):
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
            echo(plan)
            return
        confirm(f"{plan} Continue?", yes=yes)
        Marker.REQUESTED.write(path, "To cancel the rebuild, delete this file.")
    except OSError as error:
        raise ConfigError(f"cannot use {path}: {error.strerror}; check --data-dir") from error
    echo(
        "The rebuild is requested. Start the node if it is stopped, and follow it with `raftmq "
        f"status`. To cancel it before it starts, delete {path / Marker.REQUESTED.value}."
    )
