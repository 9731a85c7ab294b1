"""The settings and files of an installed node, by their paths below the root directory."""

from collections.abc import Mapping
from typing import Final

from broker.client.session.url import Address
from broker.config import is_local_host, join_address, variable
from broker.installation.cluster_file import ClusterFile, NodeEntry
from broker.wire.access import ADMIN_NAME

USER: Final = "raftmq"
PROGRAM: Final = "/opt/raftmq/bin/raftmq"  #: as the shipped units have it
SERVICE: Final = "raftmq.service"
BACKUP_TIMER: Final = "raftmq-backup.timer"
UNITS: Final = (SERVICE, "raftmq-retry.service", "raftmq-backup.service", BACKUP_TIMER)

DATA: Final = "var/lib/raftmq"
SETTINGS: Final = "etc/raftmq.env"
DIRECTORY: Final = "etc/raftmq"
BACKUP_SETTINGS: Final = f"{DIRECTORY}/backup.env"
CA: Final = f"{DIRECTORY}/ca.crt"
CERTIFICATE: Final = f"{DIRECTORY}/tls.crt"
KEY: Final = f"{DIRECTORY}/tls.key"
CLUSTER_SECRET: Final = f"{DIRECTORY}/cluster.secret"
ADMIN_PASSWORD: Final = f"{DIRECTORY}/admin.password"
APP_PASSWORD: Final = f"{DIRECTORY}/app.password"
RECORD: Final = f"{DIRECTORY}/installed.json"
STATE: Final = f"{DIRECTORY}/state"
FIRST_START: Final = f"{STATE}/started"
SYSUSERS: Final = "etc/sysusers.d/raftmq.conf"
TMPFILES: Final = "etc/tmpfiles.d/raftmq.conf"

SHARED_SECRETS: Final = (CLUSTER_SECRET, ADMIN_PASSWORD, APP_PASSWORD)
PRIVATE_FILES: Final = (*SHARED_SECRETS, KEY, BACKUP_SETTINGS)
IDENTITY: Final = tuple(
    map(variable, ("node_id", "cluster_name", "cluster_nodes", "join", "data_dir"))
)
"""Settings whose other values mean that the machine has been set up for another node."""


def node_settings(
    cluster: ClusterFile, node: NodeEntry, *, has_ipv6: bool, may_found: bool
) -> dict[str, str]:
    """Return the variables of the node's settings file. An empty value means no line."""
    listen = node.host if is_local_host(node.host) else "::" if has_ipv6 else "0.0.0.0"
    settings = {
        "node_id": node.id,
        "cluster_name": cluster.name,
        "cluster_nodes": ",".join(f"{each.id}:{each.peer_address}" for each in cluster.nodes),
        "join": "",
        "data_dir": f"/{DATA}",
        "host": listen,
        "port": node.port,
        "peer_host": listen,
        "peer_port": node.peer_port,
        "http_host": listen,
        "http_port": node.http_port,
        "http_names": ",".join(cluster.aliases),
        "tls_cert": f"/{CERTIFICATE}",
        "tls_key": f"/{KEY}",
        "tls_ca": f"/{CA}",
        "cluster_secret_file": f"/{CLUSTER_SECRET}",
        "admin_password_file": f"/{ADMIN_PASSWORD}",
        "app_password_file": f"/{APP_PASSWORD}",
        "first_start_file": f"/{FIRST_START}",
        "no_new_cluster": "" if may_found else "1",
    }
    return {variable(name): str(value) for name, value in settings.items()}


def admin_url(cluster: ClusterFile, node: NodeEntry, own_host: str) -> str:
    """Return the URL for commands on a node's machine, which reach that node at `own_host`."""
    others = (each.address for each in cluster.nodes if each != node)
    nodes = (join_address(own_host, node.port), *others)
    address = Address(nodes, tls=True, ca=f"/{CA}", password_file=f"/{ADMIN_PASSWORD}")
    return address.url_with(f"{ADMIN_NAME}@")


def system_files(units: Mapping[str, str], program: str) -> dict[str, str]:
    """Return the units, and the files from which systemd creates the user and sets the owners."""
    owned = "".join(f"z /{name} - {USER} - -\n" for name in PRIVATE_FILES)
    return {
        SYSUSERS: f'u {USER} - "RaftMQ node" /{DATA}\n',
        TMPFILES: f"d /{STATE} 0755 {USER} - -\n{owned}",
        **{f"etc/systemd/system/{name}": units[name].replace(PROGRAM, program) for name in UNITS},
    }
