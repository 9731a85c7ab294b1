"""The options of `raftmq install` and `uninstall`. Their work is imported late."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click

from broker.cli.commands.secrets import CERTIFICATE_DAYS
from broker.cli.confirmation import dry_run_option, yes_option
from broker.cli.node.platform_check import reject_windows
from broker.errors import ConfigError, RaftMQError
from raftlog.store_errors import StoreError
lazy from broker.cli.install.removal import uninstall_node
lazy from broker.cli.install.steps import install_node
lazy from broker.installation.plan import Request


@click.command("install")
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option(
    "--new",
    is_flag=True,
    help="Let the node create the cluster, once. Omit it on a replaced or added machine.",
)
@click.option("--node-id", metavar="ID", help="Which node this is. Default: found by its address.")
@click.option(
    "--restore",
    "backup",
    metavar="BACKUP",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Create the cluster from a backup, with delivery paused until `raftmq cluster resume`.",
)
@click.option(
    "--cluster-id", metavar="ID", help="The ID that --restore printed on the first machine."
)
@click.option("--renew", is_flag=True, help="Replace the node's certificate and key.")
@click.option(
    "--certificate-days",
    metavar="DAYS",
    type=CERTIFICATE_DAYS,
    help="Issue a certificate that expires before the CA. Apple's systems accept up to 825 days.",
)
@click.option(
    "--dry-run", is_flag=True, help="Show the files, without secrets, and change nothing."
)
@click.option(
    "--root",
    metavar="DIR",
    type=click.Path(file_okay=False, resolve_path=True, path_type=Path),
    help="Only write the files, below DIR. This needs neither root nor systemd.",
)
def install(file: Path, dry_run: bool, **options: Any) -> None:
    """Set up this machine as a node, with TLS, logins and nightly backups.

    FILE is the cluster file from `raftmq init`. Run this as root on each machine. It writes the
    settings, a certificate and systemd units, starts the node, and saves a context for root, so
    that `raftmq status` works.

    Running it again changes no data, password or local edit, and does not restart a node that has
    data.
    """
    reject_windows()
    if options["backup"] and (options["new"] or options["root"]):
        raise click.UsageError("--restore cannot be combined with --new or --root")
    if options["cluster_id"] is not None and not options["backup"]:
        raise click.UsageError("--cluster-id requires --restore")
    umask = os.umask(0o022)  # the service must be able to enter the directories
    try:
        with _repeatable():
            install_node(file, Request(**options), dry_run=dry_run)
    finally:
        os.umask(umask)


@click.command("uninstall")
@click.option("--delete-data", is_flag=True, help="Also delete the node's data.")
@click.option("--delete-backups", is_flag=True, help="Also delete this machine's backups.")
@click.option(
    "--force",
    is_flag=True,
    help="Do not check that the node has left its cluster, as when the whole cluster ends.",
)
@dry_run_option
@yes_option
def uninstall(**options: bool) -> None:
    """Stop this machine's node, and delete its units, settings and secrets.

    Run this as root, after `raftmq cluster remove`. It waits up to two minutes for a node that is
    still handing over its data, and refuses to uninstall a member. The data and the backups are
    kept unless an option deletes them, which also works afterward.
    """
    reject_windows()
    with _repeatable():
        uninstall_node(**options)


@contextmanager
def _repeatable() -> Iterator[None]:
    try:
        yield
    except ConfigError:
        raise
    except (OSError, RaftMQError, StoreError) as error:
        raise click.ClickException(
            f"{error}\nFix the cause, and then run this command again."
        ) from error
