"""The `raftmq node compact` command, which shrinks a stopped node's data file.

Exit codes: 0 on success, 1 if the directory is damaged or a disk operation fails, 2 if the
directory is currently unusable, 3 if `--erase-deleted` had to keep deleted data. No live data is
changed in any case.
"""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

import click

from broker.cli.node.data_directory import data_dir_option, directory_errors
from broker.cli.progress import ProgressLine
from broker.cli.terminal import echo
lazy from broker.server import erasure
lazy from broker.server.erasure import Remainder
lazy from raftlog.store.compaction import compact_directory

EXIT_DATA_KEPT: Final = 3


@click.command("compact")
@data_dir_option
@click.option(
    "--erase-deleted",
    is_flag=True,
    help="Also erase deleted messages, results and history from the node's files. Stop the node "
    "gracefully after it has caught up, and repeat on every node. Needs free disk space of "
    "at least twice the stored data. Backups are not affected. Exits with 3 if some deleted "
    "data had to be kept.",
)
def compact(data_dir: str, erase_deleted: bool) -> None:
    """Shrink the data file of a stopped node.

    This requires enough free disk space for a copy of the live data. A running node reuses free
    space in the file automatically.
    """
    remainders: Mapping[int, Remainder] = {}
    with directory_errors(), ProgressLine() as say:
        if erase_deleted:
            sizes, remainders = erasure.erase_deleted(Path(data_dir), say)
        else:
            say(f"copying the live data in {data_dir}")
            sizes = compact_directory(Path(data_dir))
    echo(f"{data_dir}: {sizes.before} bytes before, {sizes.after} after")
    for warning in _describe_remainders(remainders):
        echo(f"raftmq: {warning}", err=True)
    if remainders:
        raise SystemExit(EXIT_DATA_KEPT)
    if erase_deleted:
        echo("All deleted data was erased from this node's files.")


def _describe_remainders(remainders: Mapping[int, Remainder]) -> Iterator[str]:
    """Yield a warning for each kind of data that could not be erased, with the remedy."""
    kept = remainders.values()
    again = "stop the node with SIGTERM and run this command again"
    if entries := sum(each.uncommitted_entries for each in kept):
        yield (
            f"log entries that are not known to be committed were kept ({entries}), so anything "
            "that they delete was not erased. They are the last changes before the node stopped. "
            f"To erase that too, start the node, wait until it has caught up, {again}"
        )
    if any(each.has_partial_snapshot for each in kept):
        yield (
            "the node was receiving a snapshot, so it may still have data that the cluster has "
            f"deleted. Start the node, wait until it has caught up, {again}"
        )
    if tasks := sum(each.removed_tasks for each in kept):
        yield (
            f"the messages of removed tasks that are not finalized yet were kept ({tasks}). Start "
            f"the node, let a worker of their queues finalize them, {again}"
        )
