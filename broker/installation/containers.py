"""Derives the secrets of `deploy/compose.secure.yaml` and of the Helm chart from a cluster file.

Both also run with secrets that have no `app.password`, so they cannot set `APP_SETTING` themselves.
It is stored with the secrets instead, where they read it if it exists.
"""

import os
import re
from base64 import b64encode
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from broker.config import PORT, join_address
from broker.errors import ConfigError
from broker.installation.atomic_files import PRIVATE, PUBLIC, is_root, write_file
from broker.installation.certificates import KeyPair, issue_certificate
from broker.installation.cluster_file import ClusterFile

CONTAINER_USER: Final = 10001
COMPOSE_PORTS: Final = {"n1": 7650, "n2": 7660, "n3": 7670}
APP_SETTING: Final = "RAFTMQ_APP_PASSWORD_FILE"
APP_PASSWORD_PATH: Final = "/etc/raftmq/app.password"
RENEWED: Final = ("ca.crt", "tls.key", "tls.crt")
RELEASE_LENGTH_MAX: Final = 53
NAMESPACE_LENGTH_MAX: Final = 63


def select_ca(cluster: ClusterFile, *, new: bool) -> KeyPair:
    """Return the CA that signs: the old one, until everyone trusts the new. Raise `ConfigError`."""
    if new and len(cluster.cas) == 1:
        raise ConfigError(
            "the cluster file has only one CA: omit --new-ca, or see "
            "`raftmq manual kubernetes#change-the-ca`"
        )
    if not (ca := cluster.cas[-1 if new else 0]).key:
        raise ConfigError("the key of the old CA was lost: distribute the new CA, and add --new-ca")
    return ca


def write_compose_secrets(
    cluster: ClusterFile, ca: KeyPair, directory: Path, days: int | None
) -> str:
    """Write a directory for each node, and return the application's URL. Raise `ConfigError`."""
    if [node.port for node in cluster.nodes] != [PORT]:
        raise ConfigError(
            "Compose runs three nodes on one machine, at fixed ports: create the cluster file with "
            "`raftmq init HOST`, with one host and no port"
        )
    if not is_root():
        raise ConfigError(
            f"run this as root, because the files must belong to the containers' user "
            f"{CONTAINER_USER}"
        )
    settings = {".env": f"{APP_SETTING}={APP_PASSWORD_PATH}\n"}
    try:
        for node in COMPOSE_PORTS:
            _check_same_ca(cluster, directory / node / "ca.crt")
        for node in COMPOSE_PORTS:
            _write_directory(directory / node, _node_files(cluster, ca, [node], days) | settings)
    except OSError as error:
        raise ConfigError(f"cannot write to {directory}: {error.strerror}") from error
    host = cluster.nodes[0].host
    return cluster.application_url([join_address(host, port) for port in COMPOSE_PORTS.values()])


def _check_same_ca(cluster: ClusterFile, path: Path) -> None:
    if path.exists() and all(
        ca.certificate.encode() not in path.read_bytes() for ca in cluster.cas
    ):
        raise ConfigError(
            f"{path} is not this cluster file's CA, and replacing it would lock out the clients: "
            "renew these certificates with the cluster file or script that created them"
        )


def _write_directory(directory: Path, files: Mapping[str, str]) -> None:
    if not directory.exists():
        directory.mkdir(parents=True)
        directory.chmod(0o755)  # whatever the umask is
    for name, text in files.items():
        path = directory / name
        if name in RENEWED or not path.exists():
            write_file(path, text.encode(), PUBLIC if name.endswith(".crt") else PRIVATE)
        os.chown(path, CONTAINER_USER, CONTAINER_USER)


def build_helm_secrets(
    cluster: ClusterFile,
    ca: KeyPair,
    release: str,
    namespace: str | None,
    nodes: int,
    days: int | None,
) -> dict[str, object]:
    """Return a Kubernetes list of the nodes' Secret and the application's. Raise `ConfigError`."""
    _check_name("release", release, RELEASE_LENGTH_MAX)
    service, domains, place = release, [""], {}
    if namespace is not None:
        _check_name("namespace", namespace, NAMESPACE_LENGTH_MAX)
        service, place = f"{release}.{namespace}.svc", {"namespace": namespace}
        domains += [f".{namespace}{end}" for end in ("", ".svc", ".svc.cluster.local")]
    hosts = [release, *(f"{release}-{number}.{release}-nodes" for number in range(nodes))]
    files = _node_files(cluster, ca, [host + domain for host in hosts for domain in domains], days)
    url = cluster.application_url([join_address(service, PORT)])

    def secret(name: str, values: Mapping[str, str]) -> dict[str, object]:
        return {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": name} | place,
            # A Secret's type cannot change, so this never replaces that of another cluster.
            "type": f"raftmq/{cluster.name}",
            "data": {key: b64encode(value.encode()).decode() for key, value in values.items()},
        }

    items = [
        secret(release, files | {APP_SETTING: APP_PASSWORD_PATH}),
        secret(f"{release}-app", {"url": url, "ca.crt": files["ca.crt"]}),
    ]
    return {"apiVersion": "v1", "kind": "List", "items": items}


def _check_name(what: str, name: str, length_max: int) -> None:
    if len(name) > length_max or not re.fullmatch(r"[a-z0-9]([a-z0-9-]*[a-z0-9])?", name):
        raise ConfigError(
            f"{name!r} is not a valid {what} name: use up to {length_max} lowercase letters, "
            "digits and inner dashes"
        )


def _node_files(
    cluster: ClusterFile, ca: KeyPair, names: Iterable[str], days: int | None
) -> dict[str, str]:
    hosts = [*names, *(node.host for node in cluster.nodes), *cluster.aliases]
    pair = issue_certificate(ca, hosts, days)
    return cluster.shared_files() | {"tls.key": pair.key, "tls.crt": pair.certificate}
