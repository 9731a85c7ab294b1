"""The `raftmq node compact` command, which shrinks a stopped node's data file.

Exit codes: 0 on success, 1 if the directory is damaged or a disk operation fails, 2 if the
directory is currently unusable. Nothing is changed unless the exit code is 0.
"""

from __future__ import annotations

from pathlib import Path

import click

from broker.cli.node.data_directory import data_dir_option, directory_errors
from broker.cli.progress import ProgressLine


@click.command("compact")
@data_dir_option
def compact(data_dir: str) -> None:
    """Shrink the data file of a stopped node.

    This requires enough free disk space for a copy of the live data. A running node reuses free
    space in the file automatically.
    """
    # Imported late, so that other commands start without loading the store.
    from raftlog.store.compaction import compact_directory

    with directory_errors(), ProgressLine() as say:
        say(f"copying the live data in {data_dir}")
        sizes = compact_directory(Path(data_dir))
    click.echo(f"{data_dir}: {sizes.before} bytes before, {sizes.after} after")
