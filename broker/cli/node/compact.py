"""`raftmq node compact`: makes a stopped node's file as small as what it holds.

Exit codes: 0 done, 1 the directory is damaged or the disk refuses, 2 it cannot be used now. But
for 0 nothing was changed.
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

    This needs free disk space for a copy of what is in use. A running node uses free space again
    by itself.
    """
    # Late: the other commands start without loading the store.
    from raftlog.store.compaction import compact_directory

    with directory_errors(), ProgressLine() as say:
        say(f"copying what is in use of {data_dir}")
        sizes = compact_directory(Path(data_dir))
    click.echo(f"{data_dir}: {sizes.before} bytes before, {sizes.after} now")
