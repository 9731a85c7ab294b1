"""`raftmq init --recover`, which rebuilds a lost cluster file on a running node.

Only the lost file had the key of the CA, so the new file gets a CA of its own. It keeps the earlier
ones without their keys, because the nodes' certificates come from them.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from broker.cli.http_client import fetch
from broker.cli.install.members import TRUST, http_addresses, read_members
from broker.cli.node_requests import RESPONSE_TIMEOUT_S
from broker.config import split_address, split_names, variable
from broker.errors import ConfigError
from broker.installation import layout
from broker.installation.atomic_files import is_root
from broker.installation.certificates import create_ca, without_keys
from broker.installation.changes import Changes, read_record
from broker.installation.cluster_file import FORMAT, ClusterFile, NodeEntry, validate, with_nodes
from broker.wire.access import APP_NAME

REVISION_LEAD: Final = 1000
"""Other machines may have been installed from a later copy of the lost file than this one."""


def recover_cluster() -> ClusterFile:
    """Return the cluster as this machine and its node know it. Raise `ConfigError`."""
    if not is_root():
        raise ConfigError("--recover reads the node's secrets, so run it as root on a node")
    if (record := read_record(Path("/"))) is None:
        raise ConfigError("run --recover on a machine that `raftmq install` has set up")
    installed = Changes(Path("/"), record)
    settings = installed.read_settings(layout.SETTINGS)
    own, *_ = http_addresses(settings)
    nodes: list[NodeEntry] = []
    removed: list[NodeEntry] = []
    for member in read_members([own]).nodes:
        host, peer_port = split_address(member.address)
        is_gone = member.state in ("leaving", "removed")
        (removed if is_gone else nodes).append(NodeEntry(member.node, host, peer_port - 1))

    def first_line(name: str) -> str:
        return (installed.read(name) or "").strip().partition("\n")[0].strip()

    try:
        cluster = validate(
            ClusterFile(
                format=FORMAT,
                revision=record.revision + REVISION_LEAD,
                name=record.cluster,
                nodes=tuple(nodes),
                aliases=tuple(split_names(settings.get(variable("http_names"), ""))),
                cluster_secret=first_line(layout.CLUSTER_SECRET),
                admin_password=first_line(layout.ADMIN_PASSWORD),
                app_password=first_line(layout.APP_PASSWORD),
                cas=(*without_keys(installed.read(layout.CA) or ""), create_ca()),
            )
        )
    except ValueError as error:
        raise ConfigError(f"the files in /{layout.DIRECTORY} are unusable: {error}") from error
    login = APP_NAME, cluster.app_password.encode()
    try:
        code, _ = fetch(f"https://{own}", "/me", RESPONSE_TIMEOUT_S, trust=TRUST, login=login)
    except OSError as error:
        raise ConfigError(f"cannot check the password of '{APP_NAME}': {error}") from error
    if code != 200:
        raise ConfigError(
            f"the cluster rejects /{layout.APP_PASSWORD}, so the file's URL would not work. Write "
            f"the current password of '{APP_NAME}' to it, or a new one from `raftmq user password "
            f"{APP_NAME} --keep-old 7d`"
        )
    return with_nodes(cluster, nodes, removed)
