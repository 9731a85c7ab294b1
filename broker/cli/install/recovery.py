"""`raftmq init --recover`, which rebuilds a lost cluster file on a running node.

Only the lost file had the key of the CA, so the new file gets a CA of its own. It keeps the earlier
ones without their keys, because the nodes' certificates come from them.
"""

from pathlib import Path
from typing import Final

import msgspec

from broker.cli.http_client import error_text, fetch
from broker.cli.install.members import TRUST, http_addresses, read_members
from broker.cli.node_requests import RESPONSE_TIMEOUT_S
from broker.config import split_address, split_names, variable
from broker.errors import ConfigError
from broker.installation import layout
from broker.installation.atomic_files import is_root
from broker.installation.certificates import create_ca, without_keys
from broker.installation.changes import Changes, read_record
from broker.installation.cluster_file import FORMAT, ClusterFile, NodeEntry, validate, with_nodes
from broker.security.tls import TlsFiles
from broker.text.formatting import timestamp_text
from broker.wire.access import ADMIN_NAME, APP_NAME, UserView

REVISION_LEAD: Final = 1000
"""Other machines may have been installed from a later copy of the lost file than this one."""


def recover_cluster(root: Path = Path("/")) -> ClusterFile:
    """Return the cluster as this machine and its node know it. Raise `ConfigError`."""
    if not is_root():
        raise ConfigError("--recover reads the node's secrets, so run it as root on a node")
    if (record := read_record(root)) is None:
        raise ConfigError("run --recover on a machine that `raftmq install` has set up")
    installed = Changes(root, record)
    if len((installed.read(layout.CLUSTER_SECRET) or "").strip().splitlines()) > 1:
        raise ConfigError(
            f"/{layout.CLUSTER_SECRET} has several secrets: finish replacing the old one first, as "
            "in `raftmq manual security#replace-the-cluster-secret`"
        )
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
                safe_defaults=False,
            )
        )
    except ValueError as error:
        raise ConfigError(f"the files in /{layout.DIRECTORY} are unusable: {error}") from error
    check_passwords(f"https://{own}", TRUST, cluster.admin_password, cluster.app_password)
    return with_nodes(cluster, nodes, removed)


class _Login(msgspec.Struct, frozen=True):
    """The response to `GET /me`."""

    security: bool
    password_until_ms: int | None = None  #: nodes before 0.6.0 never report it


def check_passwords(url: str, trust: TlsFiles, admin: str, app: str) -> None:
    """Raise `ConfigError` unless the passwords of `admin` and `app` are valid and stay so."""

    def get(path: str, user: str, password: str, file: str) -> bytes:
        login = user, password.encode()
        try:
            code, body = fetch(url, path, RESPONSE_TIMEOUT_S, trust=trust, login=login)
            if code not in (200, 401, 403):
                raise OSError(error_text(code, body))
        except OSError as error:
            raise ConfigError(f"cannot check the password of '{user}': {error}") from error
        if code != 200:
            raise ConfigError(f"the cluster rejects /{file}. {_advice(user)}")
        return body

    logins = (ADMIN_NAME, admin, layout.ADMIN_PASSWORD), (APP_NAME, app, layout.APP_PASSWORD)
    users = msgspec.json.decode(get("/users", *logins[0]), type=list[UserView])
    old_until_ms = {each.name: each.old_until_ms for each in users}
    for user, password, file in logins:
        seen = msgspec.json.decode(get("/me", user, password, file), type=_Login)
        if not seen.security:
            raise ConfigError("cannot check the passwords: run `raftmq security on` first")
        if seen.password_until_ms:
            when = timestamp_text(seen.password_until_ms)
            raise ConfigError(f"/{file} has a password that expires at {when}. {_advice(user)}")
        if seen.password_until_ms is None and old_until_ms.get(user):
            raise ConfigError(
                f"the old password of '{user}' is still valid, and the node does not report "
                f"whether /{file} has that one. Upgrade the node first, or wait until "
                f"{timestamp_text(old_until_ms[user])}"
            )


def _advice(user: str) -> str:
    return (
        f"Write the current password of '{user}' to it, or a new one from `raftmq user password "
        f"{user} --keep-old 7d`"
    )
