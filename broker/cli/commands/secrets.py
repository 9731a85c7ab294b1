"""The `raftmq secrets` commands, which prepare a cluster in containers. They contact no node."""

import json
from pathlib import Path

import click

from broker.cli.output import Group
from broker.cli.terminal import echo
from broker.core.metadata.nodes import NODES_MAX
lazy from broker.installation.cluster_file import read_cluster_file
lazy from broker.installation.containers import build_helm_secrets, select_ca, write_compose_secrets

CERTIFICATE_DAYS = click.IntRange(30, 3650)

_file = click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
_days = click.option(
    "--certificate-days",
    "days",
    type=CERTIFICATE_DAYS,
    metavar="DAYS",
    help="Lifetime of the certificates. By default, they last as long as the CA.",
)
_new_ca = click.option(
    "--new-ca",
    is_flag=True,
    help="Sign with the CA from `raftmq init --add-ca`, once all nodes and clients trust it.",
)


@click.group("secrets", cls=Group)
def secrets() -> None:
    """Create the secrets for Compose or Helm from a cluster file."""


@secrets.command("compose")
@_file
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
@_days
@_new_ca
def compose(file: Path, directory: Path, days: int | None, new_ca: bool) -> None:
    """Write the secrets of compose.secure.yaml, and print the application's URL.

    FILE comes from `raftmq init HOST`, and DIRECTORY is `secrets` next to the Compose file. Run
    this as root. Running it again renews the certificates, and keeps the other files.
    """
    cluster = read_cluster_file(file)
    url = write_compose_secrets(cluster, select_ca(cluster, new=new_ca), directory, days)
    echo(f"Wrote the secrets. Run Compose with PUBLIC_HOST={cluster.nodes[0].host}.", err=True)
    echo("Use this URL as Celery's broker and result backend. It has a password.\n", err=True)
    echo(url)


@secrets.command("helm")
@_file
@click.option(
    "--release", metavar="NAME", default="raftmq", show_default=True, help="The Helm release."
)
@click.option(
    "--namespace",
    metavar="NAME",
    help="The release's namespace. Without it, the URL and certificate work only within the "
    "namespace that kubectl selects.",
)
@click.option(
    "--nodes",
    type=click.IntRange(1, NODES_MAX),
    metavar="COUNT",
    default=9,
    show_default=True,
    help="The number of pods that the certificate covers.",
)
@_days
@_new_ca
def helm(
    file: Path, release: str, namespace: str | None, nodes: int, days: int | None, new_ca: bool
) -> None:
    """Print the Secrets of a Helm release, for `kubectl apply -f -`.

    FILE comes from `raftmq init`. The Secret RELEASE is for the nodes, and RELEASE-app has the
    application's URL under the key `url`. Applying them again renews the certificate.
    """
    cluster = read_cluster_file(file)
    ca = select_ca(cluster, new=new_ca)
    manifest = build_helm_secrets(cluster, ca, release, namespace, nodes, days)
    echo(json.dumps(manifest, indent=2))
