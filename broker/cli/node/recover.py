"""The `raftmq node recover` command, for a cluster that has lost a majority of its disks.

1. The command selects the best replica of each shard from the directories of the stopped nodes.
2. It reports which data may be lost, and the operator confirms by typing the cluster's name.
3. It writes a backup file, from which `raftmq restore` can create a new cluster.

The recovered nodes are prevented from starting again. Otherwise, if a lost disk reappeared, the old
cluster could run alongside the new one.

Nothing is changed unless the command exits with 0.

With --in-place, the running nodes restore the backup themselves; see `broker.backup.in_place`.
"""

import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import fields
from pathlib import Path

import click

from broker.cli.confirmation import prompt
from broker.cli.node.data_directory import directory, directory_errors
from broker.cli.progress import ProgressLine
from broker.cli.settings.node_options import explicit_settings, make_config
from broker.cli.terminal import echo
from broker.config import Config
from broker.errors import ConfigError, RaftMQError
from broker.tables import table
from broker.text.formatting import printable, timestamp_text
lazy from broker.backup.create import BackupSummary, create_backup, format_summary
lazy from broker.backup.in_place import InPlaceRecovery
lazy from broker.backup.recovery_links import RecoveryLinks
lazy from broker.backup.surviving_disks import (
    Disk,
    DiskSource,
    StoreReader,
    Survivors,
    find_replicas,
    label_disks,
)
lazy from broker.server.joining import stored_owner
lazy from broker.server.node import DIFFERED
lazy from broker.server.recovery.files import KEPT_PREFIX
lazy from broker.server.recovery.reports import can_vote, open_stopped


@click.command("recover")
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path), required=False)
@click.option(
    "--in-place",
    is_flag=True,
    help="Recover on the running nodes instead of into FILE. Needs a node's settings.",
)
@click.option(
    "--data-dir",
    "directories",
    multiple=True,
    type=directory,
    help="The data directory of a stopped node. Repeat for every surviving node.",
)
@click.option(
    "--accept-loss",
    metavar="CLUSTER",
    help="The cluster's name, to proceed without a prompt.",
)
def recover(
    file: Path | None, in_place: bool, directories: tuple[str, ...], accept_loss: str | None
) -> None:
    """Salvage a cluster that has lost a majority of its disks into a backup FILE.

    THE MOST RECENT CHANGES MAY BE LOST. Never use this while a majority of the disks still exists.
    The command shows what may be missing and asks you to type the cluster's name. Afterward, use
    `raftmq restore` to create a new cluster from FILE. The nodes that own these directories can
    never be started again.

    If all nodes were restored from snapshots, leave them running, and run the command with
    --in-place on one of them. The cluster then restarts with delivery paused, and each node keeps a
    copy of its previous data.
    """
    if in_place and (file is not None or len(directories) > 1):
        raise click.UsageError("--in-place takes no FILE, and only this node's --data-dir")
    if in_place:
        _recover_in_place(_node_settings(directories), accept_loss)
    elif file is None or not directories:
        raise click.UsageError("specify FILE and --data-dir, or --in-place")
    else:
        _recover_to_file(file, directories, accept_loss)


def _node_settings(directories: Sequence[str]) -> Config:
    """Return the settings that `raftmq node` has read from its options and the environment."""
    node = click.get_current_context().parent
    assert node is not None
    with node.scope(cleanup=False):
        given = explicit_settings({each.name: node.params[each.name] for each in fields(Config)})
    config = make_config(given | ({"data_dir": directories[0]} if directories else {}))
    if len(config.cluster_nodes) == 1:
        raise ConfigError(
            "--in-place needs a node's settings, with all nodes in RAFTMQ_CLUSTER_NODES: set "
            "RAFTMQ_ENV_FILE, or put the node's options before `recover`"
        )
    return config


def _recover_in_place(config: Config, accept_loss: str | None) -> None:
    try:
        with closing(RecoveryLinks(config)) as links:
            recovery = InPlaceRecovery(config, links)
            if late := recovery.finish_interrupted():
                echo(f"The interrupted recovery was finished on {', '.join(late)}.")
                echo("If delivery is still paused, `raftmq cluster resume` starts it.")
                return
            found = recovery.plan()
            echo(f"{_replica_table(found)}\n\n{found.describe_losses()}")
            if empty := [node for node, each in found.reports.items() if not each.replicas]:
                echo(f"No readable data on {', '.join(empty)}: check the mounts first.")
            _confirm_cluster_name(found.charter.name, accept_loss)
            with ProgressLine() as say:
                recovery.prepare(found, say)
                say("starting the nodes")
                recovery.commit(found.reports)
    except ConfigError:
        raise
    except (RaftMQError, OSError) as error:
        raise click.ClickException(
            f"{error}. Every node still has its data: fix the cause, and run this command again"
        ) from error
    echo(
        "\nThe cluster is recovered, and delivery is paused. Dismiss the tasks that must not run "
        "again, and then run `raftmq cluster resume`. Each node keeps its previous data in "
        f"{KEPT_PREFIX}* in its data directory until you delete it."
    )


def _recover_to_file(file: Path, directories: Sequence[str], accept_loss: str | None) -> None:
    with ExitStack() as opened, directory_errors():
        disks = _open_disks(opened, directories)
        copies = find_replicas(disks)
        if copies.has_majority():
            raise ConfigError(
                "these disks form a majority, so no recovery is needed: start their nodes. If one "
                "of them cannot start, omit its directory"
            )
        losses = describe_losses(disks, copies)
        echo(f"{_replica_table(copies)}\n\n{losses}")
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
    echo(format_summary(file, kept))
    echo("\nNext, restore this file: see `raftmq manual backup#restore-a-backup`.")


def _open_disks(opened: ExitStack, directories: Sequence[str]) -> list[Disk]:
    """Open the data directories. Raise `ConfigError` unless all belong to the same cluster."""
    disks: list[Disk] = []
    for text in dict.fromkeys(directories):
        path = Path(text)
        owner = stored_owner(path)
        if owner is None or owner.charter is None:
            raise ConfigError(f"{text} is not the data directory of a node: correct --data-dir")
        if disks and owner.charter.cluster != disks[0].charter.cluster:
            raise ConfigError(f"{text} and {directories[0]} belong to different clusters")
        store = opened.enter_context(open_stopped(path, owner))
        disks.append(Disk(owner.node, store, owner.charter, can_vote(path)))
    return disks


def _replica_table(copies: Survivors) -> str:
    rows: list[tuple[str | int, ...]] = []
    for number, found in copies.replicas.items():
        if not found:
            rows.append((number, "-", "-", "-", "-", "completely lost"))
            continue
        best, others = found[0], ", ".join(f"{c.node}: {c.last}" for c in found[1:])
        at = timestamp_text(ms) if (ms := best.written_ms) else "-"
        rows.append((number, best.node, best.last, at, best.commit, others or "-"))
    heads = ("SHARD", "FROM", "LAST ENTRY", "WRITTEN", "COMMITTED", "OTHER DISKS")
    nodes = ", ".join(copies.reports)
    return f"cluster '{printable(copies.charter.name)}', disks of {nodes}\n\n{table(heads, rows)}"


def describe_losses(disks: Sequence[Disk], copies: Survivors) -> str:
    """Describe the data that may be missing after the recovery."""
    text = copies.describe_losses()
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
    disks: list[Disk],
    copies: Survivors,
    losses: str,
    say: Callable[[str], None],
) -> BackupSummary:
    """Write a backup from the best replicas, in the same format as an online backup."""
    shards, labeled = copies.charter.shards, label_disks(disks).items()
    source = DiskSource(copies, {name: StoreReader(d.store, shards).part for name, d in labeled})
    # A single disk has all shards as of the same moment.
    settled_ms = copies.settled_ms() if len(disks) > 1 else None
    return create_backup(
        source, file, say, losses=losses, settled_ms=settled_ms, before_verifying=source.close
    )


def _seal(disks: Sequence[Disk], file: Path) -> None:
    """Mark the data directories so that their nodes can never start again."""
    when = timestamp_text(time.time_ns() // 1_000_000)
    text = f"its cluster was recovered from its disk at {when}; restore {file} to continue"
    for disk in disks:
        disk.store.write_meta(DIFFERED, text.encode())
