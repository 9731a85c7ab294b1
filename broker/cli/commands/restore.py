"""The `raftmq restore` command, which creates one node's data directory from a backup.

1. On the first node, the command generates and prints a new cluster ID.
2. On the other nodes, the operator passes that ID as --cluster-id.
3. When the nodes are started, they form the new cluster from identical state.

`broker/backup/restore.py` writes the directory.
"""

import os
import time
from hashlib import blake2b
from pathlib import Path
from typing import Any, Final

import click

from broker.cli.node.data_directory import directory_errors
from broker.cli.node.platform_check import reject_windows
from broker.cli.progress import ProgressLine
from broker.cli.settings.node_options import explicit_settings, make_config, node_options
from broker.cli.terminal import echo
from broker.config import Config
from broker.errors import ConfigError, RaftMQError
from broker.text.formatting import printable, timestamp_text
lazy from broker.backup.backlog import describe_backlog
lazy from broker.backup.file_format import Backup
lazy from broker.backup.restore import restore_data_directory
lazy from broker.backup.restored_state import rebuild_cluster

CLUSTER_ID_BYTES: Final = 8
PAUSED_SUFFIX: Final = "-paused"
"""Ends the ID that `restore --paused` of 0.4.0 and 0.5.0 prints, and is ignored."""


@click.command("restore")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option(
    "--cluster-id",
    default="",
    help="The ID of the new cluster, as printed by this command on the first node.",
)
@click.option(
    "--paused",
    is_flag=True,
    hidden=True,
    expose_value=False,
    help="Has no effect, because every restore starts paused.",
)
@node_options
def restore(file: Path, cluster_id: str, **settings: Any) -> None:
    """Create a node's data directory for a new cluster from a backup.

    The command accepts the same options as `raftmq node`. Run it on every initial member of the new
    cluster, and then start them all.

    The cluster delivers nothing until `raftmq cluster resume`, so that you can first dismiss the
    tasks that finished after the backup.
    """
    reject_windows()
    config = make_config(explicit_settings(settings))
    id = _id_of(cluster_id)
    say = ProgressLine()
    try:
        with directory_errors(), Backup(file) as backup:
            _check_compatible(config, backup)
            restored = rebuild_cluster(backup)
            header, until_ms = backup.header, backup.end.until_ms
            backlog = describe_backlog(backup, restored, time.time_ns() // 1_000_000)
            restore_data_directory(config, _stored_id(id, until_ms), backup, restored, say)
    except OSError as error:
        where = error.filename or file  # the error may concern the data directory
        raise click.ClickException(f"{where}: {error.strerror or error}") from error
    except ConfigError:
        raise
    except RaftMQError as error:
        raise click.ClickException(f"{file}: {error}") from error
    finally:
        say.end()
    echo(
        f"{config.data_dir}: node {config.node_id} of the new cluster "
        f"'{config.cluster_name}', with the data of '{printable(header.cluster)}' as of "
        f"{timestamp_text(until_ms)}"
    )
    echo(f"\n{backlog}\n")
    echo(
        "Delivery is paused. After starting the nodes, dismiss the tasks that must not run again, "
        "then run `raftmq cluster resume`. Commands show one virtual host at a time: see `raftmq "
        "manual backup#resume-delivery`."
    )
    if restored.had_webhooks:
        echo(
            "The webhook and heartbeat URLs were not restored. Unless this is a drill, set them "
            "again with `raftmq webhook set`."
        )
    if (factor := restored.replication_factor) not in (0, config.replication_factor):
        echo(
            f"The replication factor was {factor} and is now {config.replication_factor}. To "
            f"change it back, run `raftmq cluster replicas {factor}` on the new cluster."
        )
    others = [peer.id for peer in config.cluster_nodes if peer.id != config.node_id]
    if others and not cluster_id:
        echo(
            f"Before you start this node, run this command on {', '.join(others)} too, with "
            f"--cluster-id {id.hex()}"
        )


def _stored_id(id: bytes, backup_ms: int) -> bytes:
    """Derive the cluster's ID, so that nodes with different backups cannot form a cluster."""
    return blake2b(b"%b%d" % (id, backup_ms), digest_size=CLUSTER_ID_BYTES).digest()


def _id_of(text: str) -> bytes:
    if not text:
        return os.urandom(CLUSTER_ID_BYTES)
    try:
        id = bytes.fromhex(text.removesuffix(PAUSED_SUFFIX))
    except ValueError:
        id = b""
    if len(id) != CLUSTER_ID_BYTES:
        raise ConfigError(
            f"--cluster-id {text!r} is not {2 * CLUSTER_ID_BYTES} hexadecimal digits: use the ID "
            "that `raftmq restore` printed on the first node, or omit the option if this is the "
            "first node"
        )
    return id


def _check_compatible(config: Config, backup: Backup) -> None:
    """Raise `ConfigError` if the node's settings are incompatible with the backup."""
    shards = backup.header.shards
    if config.join:
        raise ConfigError(
            "--join cannot be used with restore: nodes that join later do not need a backup"
        )
    if config.shards != shards:
        raise ConfigError(
            f"--shards is {config.shards}, but the backup has {shards} shards, and that number "
            f"cannot be changed: set --shards {shards}"
        )
