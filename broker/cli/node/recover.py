"""The `raftmq node recover` command, for a cluster that has lost a majority of its disks.

1. The command selects the best replica of each shard from the directories of the stopped nodes.
2. It reports which data may be lost, and the operator confirms by typing the cluster's name.
3. It writes a backup file, from which `raftmq restore` can create a new cluster.

The recovered nodes are prevented from starting again. Otherwise, if a lost disk reappeared, the old
cluster could run alongside the new one.

Nothing is changed unless the command exits with 0.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from broker.cli.confirmation import prompt
from broker.cli.node.data_directory import directory, directory_errors
from broker.cli.progress import ProgressLine
from broker.errors import ConfigError, RaftMQError
from broker.tables import table
from broker.wire.status import printable, timestamp_text

if TYPE_CHECKING:
    from broker.backup.create import BackupSummary
    from broker.backup.surviving_disks import Disk, ShardReplica

MAP_BYTES: Final = 1 << 40
"""An LMDB map size that exceeds any data file. The command writes only a few small records."""
CACHE_BYTES: Final = 1 << 20


@click.command("recover")
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option(
    "--data-dir",
    "directories",
    multiple=True,
    required=True,
    type=directory,
    help="The data directory of a stopped node. Repeat for every surviving node.",
)
@click.option(
    "--accept-loss",
    metavar="CLUSTER",
    help="The cluster's name, to proceed without a prompt.",
)
def recover(file: Path, directories: tuple[str, ...], accept_loss: str | None) -> None:
    """Salvage a cluster that has lost a majority of its disks into a backup FILE.

    THE MOST RECENT CHANGES MAY BE LOST. Never use this while a majority of the disks still exists.
    The command shows what may be missing and asks you to type the cluster's name. Afterward, use
    `raftmq restore` to create a new cluster from FILE. The nodes that own these directories can
    never be started again.
    """
    from broker.backup.create import format_summary
    from broker.backup.surviving_disks import find_replicas, has_majority

    with ExitStack() as opened, directory_errors():
        disks = _open_disks(opened, directories)
        copies = find_replicas(disks)
        if has_majority(disks, copies):
            raise ConfigError(
                "these disks form a majority, so no recovery is needed: start their nodes. If one "
                "of them cannot start, omit its directory"
            )
        losses = describe_losses(disks, copies)
        click.echo(f"{_replica_table(disks, copies)}\n\n{losses}")
        name = disks[0].charter.name
        _confirm_cluster_name(name, accept_loss)
        try:
            with ProgressLine() as say:
                kept = save(file, disks, copies, losses, say)
        except OSError as error:
            raise click.ClickException(f"cannot write {file}: {error.strerror or error}") from error
        except ConfigError:
            raise
        except RaftMQError as error:
            raise click.ClickException(f"{file}: {error}") from error
        _seal(disks, file)
    click.echo(format_summary(file, kept))


def _open_disks(opened: ExitStack, directories: Sequence[str]) -> list[Disk]:
    """Open the data directories. Raise `ConfigError` unless all belong to the same cluster."""
    from broker.backup.surviving_disks import Disk
    from broker.server.joining import stored_owner
    from broker.server.markers import Marker
    from raftlog.store.store import Identity, LmdbStore

    disks: list[Disk] = []
    for text in dict.fromkeys(directories):
        path = Path(text)
        owner = stored_owner(path)
        if owner is None or owner.charter is None:
            raise ConfigError(f"{text} is not the data directory of a node: correct --data-dir")
        if disks and owner.charter.cluster != disks[0].charter.cluster:
            raise ConfigError(f"{text} and {directories[0]} belong to different clusters")
        identity = Identity(owner.cluster, owner.node)
        store = opened.enter_context(
            LmdbStore.open(path, identity, {}, map_bytes=MAP_BYTES, cache_bytes=CACHE_BYTES)
        )
        can_vote = not (Marker.OUTDATED.is_in(path) or Marker.KEEP.is_in(path))
        disks.append(Disk(owner.node, store, owner.charter, can_vote))
    return disks


def _replica_table(disks: Sequence[Disk], copies: dict[int, list[ShardReplica]]) -> str:
    rows: list[tuple[str | int, ...]] = []
    for number, found in copies.items():
        if not found:
            rows.append((number, "-", "-", "-", "-", "completely lost"))
            continue
        best, others = found[0], ", ".join(f"{c.node}: {c.last}" for c in found[1:])
        at = timestamp_text(ms) if (ms := best.written_ms()) else "-"
        rows.append((number, best.node, best.last, at, best.commit, others or "-"))
    heads = ("SHARD", "FROM", "LAST ENTRY", "WRITTEN", "COMMITTED", "OTHER DISKS")
    nodes = ", ".join(disk.node for disk in disks)
    return f"cluster '{printable(disks[0].charter.name)}', disks of {nodes}\n\n{table(heads, rows)}"


def describe_losses(disks: Sequence[Disk], copies: dict[int, list[ShardReplica]]) -> str:
    """Describe the data that may be missing after the recovery."""
    from broker.server.node import DIFFERED

    gone = [str(number) for number, found in copies.items() if not found]
    times = [ms for found in copies.values() if found and (ms := found[0].written_ms())]
    until = f" up to {timestamp_text(max(times, default=0))}"
    text = (
        f"These disks contain the changes made{until}. Later messages, results and settings may be "
        "lost, and so may earlier ones if a shard's replica was lagging. Messages that were "
        "consumed after that time will be redelivered."
    )
    if gone:
        text += f" No disk has shard {', '.join(gone)}: its queues, results and locks are empty."
    for disk in disks:
        if why := disk.store.read_meta(DIFFERED):
            text += f" Node {disk.node} was stopped permanently: {why.decode()}"
    return text


def _confirm_cluster_name(name: str, given: str | None) -> None:
    """Require the operator to confirm by giving the cluster's name."""
    if given is None:
        if not sys.stdin.isatty():
            raise click.UsageError("add --accept-loss with the name of the cluster")
        given = prompt("Type the name of the cluster to continue")
    if given != name:
        raise click.ClickException(f"{given!r} is not the name of the cluster: nothing was changed")


def save(
    file: Path,
    disks: Sequence[Disk],
    copies: dict[int, list[ShardReplica]],
    losses: str,
    say: Callable[[str], None],
) -> BackupSummary:
    """Write a backup from the best replicas, in the same format as an online backup."""
    from broker.backup.create import create_backup
    from broker.backup.surviving_disks import DiskSource

    source = DiskSource(disks[0].charter.name, copies)
    return create_backup(source, file, say, losses=losses, before_verifying=source.close)


def _seal(disks: Sequence[Disk], file: Path) -> None:
    """Mark the data directories so that their nodes can never start again."""
    from broker.server.node import DIFFERED

    when = timestamp_text(time.time_ns() // 1_000_000)
    text = f"its cluster was recovered from its disk at {when}; restore {file} to continue"
    for disk in disks:
        disk.store.write_meta(DIFFERED, text.encode())
