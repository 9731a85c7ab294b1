"""Rejects an installation after which this node and the running ones would not accept each other.

A node that is down is no obstacle, because a machine must be installable while others are missing.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from tempfile import NamedTemporaryFile
from typing import Final

import msgspec

from broker.cli.http_client import fetch
from broker.cli.install.members import TRUST, listening
from broker.cli.terminal import echo
from broker.config import join_address
from broker.errors import ConfigError
from broker.installation import layout, systemd
from broker.installation.certificates import ca_name
from broker.installation.cluster_file import NodeEntry
from broker.installation.plan import Plan
from broker.security.tls import TlsFiles
from broker.wire.access import ADMIN_NAME
from broker.wire.status import decode_cluster, decode_status

_FIRST: Final = (
    "First run `raftmq install` with this file, without --renew, on all existing machines, follow "
    "its output, and give all applications the file's URL. Nodes load a new CA within 10 s"
)


def check_peers(plan: Plan) -> None:
    """Raise `ConfigError` if the running nodes would reject this one, or it would reject them."""
    if len(plan.cluster.cas) > 1 and layout.CERTIFICATE in plan.changes.files:
        _check_ca_is_trusted(plan)
    if layout.CA in plan.changes.files and not plan.is_first:
        _check_cas_are_kept(plan)
    if plan.has_data and (plan.is_first or not systemd.is_active()):
        _check_data_is_current(plan)


def _check_ca_is_trusted(plan: Plan) -> None:
    name = ca_name(plan.cluster.cas[-1])
    for node, status in _ask_others(plan, "/status", decode_status):
        if status is not None and status.trusted_cas:
            if name not in status.trusted_cas:
                raise ConfigError(f"{node} does not trust the cluster file's new CA yet. {_FIRST}")
            continue
        why = "reports no CA" if status else "does not accept the file's admin login"
        doubt = f"cannot check that {node} trusts the cluster file's new CA, because it {why}"
        if not plan.cluster.has_all_keys:
            raise ConfigError(f"{doubt}. {_FIRST}")
        echo(f"warning: {doubt}", err=True)


def _check_cas_are_kept(plan: Plan) -> None:
    with _trust_of(plan) as trust:
        for node in listening(plan.others):
            if not _responds(node, trust) and _responds(node, TRUST):
                raise ConfigError(
                    f"{node} has a certificate from a CA that this cluster file lacks. If there "
                    "is another file, use that one. If you are changing the CA, first run `raftmq "
                    f"install --renew` on {node.host}, and allow its node 10 s to load the result"
                )


def _responds(node: NodeEntry, trust: TlsFiles) -> bool:
    with suppress(OSError):
        fetch(_url_of(node), "/ready", trust=trust, login=("", b""))
        return True
    return False


def _check_data_is_current(plan: Plan) -> None:
    """Reject the data of a removed node, with which it would only exit again."""
    for _, cluster in _ask_others(plan, "/cluster/members", decode_cluster):
        members = cluster.nodes if cluster else ()
        if any((each.node, each.state) == (plan.node.id, "removed") for each in members):
            raise ConfigError(
                f"{plan.data_dir} has the data of {plan.node.id} from before its removal: to add "
                "the node again, first run `raftmq uninstall --delete-data`"
            )


def _ask_others[T](
    plan: Plan, path: str, decode: Callable[[bytes], T]
) -> Iterator[tuple[NodeEntry, T | None]]:
    """Yield each running node with its response, or with None if the request fails."""
    login = ADMIN_NAME, plan.cluster.admin_password.encode()
    with _trust_of(plan) as trust:
        for node in listening(plan.others):
            response = None
            with suppress(OSError, msgspec.DecodeError):
                code, body = fetch(_url_of(node), path, trust=trust, login=login)
                response = decode(body) if code == 200 else None
            yield node, response


@contextmanager
def _trust_of(plan: Plan) -> Iterator[TlsFiles]:
    """Yield the CAs of the cluster file, which this machine may not have yet."""
    with NamedTemporaryFile("w") as cas:
        cas.write(plan.cluster.shared_files()["ca.crt"])
        cas.flush()
        yield TlsFiles(ca=cas.name)


def _url_of(node: NodeEntry) -> str:
    return f"https://{join_address(node.host, node.http_port)}"
