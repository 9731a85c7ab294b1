"""Rejects an installation that comes too early for the running nodes.

A node that does not respond, or rejects the file's password, is not an obstacle: a machine must be
installable while others are down, and the wait for its node reports what then goes wrong.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from tempfile import NamedTemporaryFile
from typing import TypeVar

import msgspec

from broker.cli.http_client import fetch
from broker.cli.install.members import listening
from broker.config import join_address, split_address
from broker.errors import ConfigError
from broker.installation import layout
from broker.installation.certificates import ca_name
from broker.installation.cluster_file import NodeEntry
from broker.installation.plan import Plan
from broker.security.tls import TlsFiles
from broker.wire.access import ADMIN_NAME
from broker.wire.status import decode_cluster, decode_status

_T = TypeVar("_T")


def check_peers(plan: Plan) -> None:
    """Raise `ConfigError` if the running nodes would reject this one."""
    if len(plan.cluster.cas) > 1 and layout.CERTIFICATE in plan.changes.files:
        _check_ca_is_trusted(plan)
    if plan.is_first and not (plan.founds or plan.request.backup):
        _check_id_is_free(plan)


def _check_ca_is_trusted(plan: Plan) -> None:
    name = ca_name(plan.cluster.cas[-1])
    for node, status in _ask_others(plan, "/status", decode_status):
        if status.trusted_cas and name not in status.trusted_cas:  # 0.4.0 does not report them
            raise ConfigError(
                f"{node} does not trust the cluster file's new CA yet, and would reject this "
                "node. First run `raftmq install` with this file, without --renew, on all "
                "existing machines, allow them 10 s, and give all applications the file's URL"
            )


def _check_id_is_free(plan: Plan) -> None:
    """`raftmq init --add` reuses the ID of a node that was removed only from the file."""
    id = plan.node.id
    for _, cluster in _ask_others(plan, "/cluster/members", decode_cluster):
        for member in cluster.nodes:
            if member.node == id and member.state != "removed":
                host, peer_port = split_address(member.address)
                if listening([NodeEntry(id, host, peer_port - 1)]):
                    raise ConfigError(
                        f"node {id} is still running on {host}: first run `raftmq cluster remove "
                        f"{id}`, and `raftmq uninstall` on that machine"
                    )
        return


def _ask_others(
    plan: Plan, path: str, decode: Callable[[bytes], _T]
) -> Iterator[tuple[NodeEntry, _T]]:
    login = ADMIN_NAME, plan.cluster.admin_password.encode()
    with NamedTemporaryFile("w") as cas:  # this machine may have no files yet
        cas.write(plan.cluster.shared_files()["ca.crt"])
        cas.flush()
        for node in listening(plan.others):
            url = f"https://{join_address(node.host, node.http_port)}"
            with suppress(OSError, msgspec.DecodeError):
                code, body = fetch(url, path, trust=TlsFiles(ca=cas.name), login=login)
                if code == 200:
                    yield node, decode(body)
