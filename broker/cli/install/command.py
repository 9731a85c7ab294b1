"""The options of `raftmq install`. The work is imported late, because it needs the server."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import click

from broker.cli.commands.secrets import CERTIFICATE_DAYS
from broker.cli.node.platform_check import reject_windows
from broker.errors import ConfigError, RaftMQError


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
    from broker.cli.install.steps import install_node
    from broker.installation.plan import Request

    umask = os.umask(0o022)  # the service must be able to enter the directories
    try:
        install_node(file, Request(**options), dry_run=dry_run)
    except ConfigError:
        raise
    except (OSError, RaftMQError) as error:
        raise click.ClickException(
            f"{error}\nFix the cause, and then run this command again."
        ) from error
    finally:
        os.umask(umask)
