"""The `raftmq backup` command, which writes an online backup of a cluster to a file.

`backup_source.py` fetches the data from the nodes, and `broker/backup/create.py` writes the file.
No file is created unless the command exits with 0.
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
"""Nice value for verifying a backup, which is CPU-heavy and must not slow down local nodes.

Fetching needs little CPU and runs at normal priority, because it would otherwise stall on a busy
machine.
"""


@click.command("backup")
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option("--verify", is_flag=True, help="Verify an existing backup. No cluster is needed.")
@url_option
def backup(file: Path, verify: bool, url: str) -> None:
    """Back up a running cluster to FILE, or verify an existing backup.

    The cluster stays available during the backup. FILE is created or replaced only once the backup
    is complete and verified. If --url lists several nodes, the backup continues when one of them
    fails. With security enabled, the admin role is required.

    Use `raftmq restore` to create a new cluster from the file.
    """
    # Imported late, so that other commands start without loading the server.
    from broker.backup.create import create_backup, format_summary, verify_backup
    from broker.cli.commands.backup_source import NodeSource

    say = ProgressLine()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up as on Ctrl-C
    try:
        if verify:
            _lower_priority()
            kept = verify_backup(file, say)
        else:
            kept = create_backup(NodeSource(url), file, say, before_verifying=_lower_priority)
    except OSError as error:
        done = "cannot read" if verify else "no backup was made: cannot write"
        raise click.ClickException(f"{done} {file}: {error.strerror or error}") from error
    except ConfigError:
        raise
    except RaftMQError as error:
        raise click.ClickException(f"{file}: {error}") from error
    finally:
        say.end()
    click.echo(format_summary(file, kept))


def _lower_priority() -> None:
    """Permanently lower this process's scheduling priority."""
    if hasattr(os, "nice"):  # not available on Windows
        os.nice(NICE)
