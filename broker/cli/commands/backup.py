"""`raftmq backup FILE`: copies a running cluster into one file, while it works.

`backup_source.py` asks the nodes, and `broker/backup/create.py` writes the file.
Without exit code 0 there is no new file.
"""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Final

import click

from broker.cli.node_requests import url_option
from broker.cli.progress import ProgressLine
from broker.errors import ConfigError, RaftMQError

NICE: Final = 10
"""To verify a file takes much of a processor: nodes on the same machine go first. To fetch parts
takes little, and on a busy machine each of them would wait long for its turn."""


@click.command("backup")
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option("--verify", is_flag=True, help="Check a backup that exists. This needs no cluster.")
@url_option
def backup(file: Path, verify: bool, url: str) -> None:
    """Copy a running cluster into FILE, or check such a file.

    The cluster goes on meanwhile. FILE appears when it is complete and verified; an older FILE is
    replaced. Name several nodes in --url, and the backup goes on if one of them fails. When users
    log in, it needs an admin. `raftmq restore` makes a new cluster of the file.
    """
    # Late: the other commands start without loading the node.
    from broker.backup.create import checked, described, made
    from broker.cli.commands.backup_source import NodeSource

    say = ProgressLine()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # it removes its file as for Ctrl-C
    try:
        if verify:
            _give_way()
            kept = checked(file, say)
        else:
            kept = made(NodeSource(url), file, say, before_verifying=_give_way)
    except OSError as error:
        done = "cannot read" if verify else "no backup was made: cannot write"
        raise click.ClickException(f"{done} {file}: {error.strerror or error}") from error
    except ConfigError:
        raise
    except RaftMQError as error:
        raise click.ClickException(f"{file}: {error}") from error
    finally:
        say.end()
    click.echo(described(file, kept))


def _give_way() -> None:
    """Let all other processes of this machine go first from now on."""
    if hasattr(os, "nice"):  # not on Windows
        os.nice(NICE)
