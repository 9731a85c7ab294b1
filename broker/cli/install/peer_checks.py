"""Rejects an installation that the running nodes would not accept.

A node that is down is no obstacle, because a machine must be installable while others are missing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from tempfile import NamedTemporaryFile
from typing import Final, TypeVar

import msgspec

from broker.cli.http_client import fetch
from broker.cli.install.members import listening
from broker.cli.terminal import echo
from broker.config import join_address
from broker.errors import ConfigError
from broker.installation import layout
from broker.installation.certificates import ca_name
from broker.installation.cluster_file import NodeEntry
from broker.installation.plan import Plan
from broker.security.tls import TlsFiles
from broker.wire.access import ADMIN_NAME
from broker.wire.status import decode_cluster, decode_status

_T = TypeVar("_T")
_FIRST: Final = (
    "First run `raftmq install` with this file, without --renew, on all existing machines, follow "
    "its output, allow 10 s, and give all applications the file's URL"
)


def check_peers(plan: Plan) -> None:
    """Raise `ConfigError` if the running nodes would reject this one."""
    if len(plan.cluster.cas) > 1 and layout.CERTIFICATE in plan.changes.files:
        _check_ca_is_trusted(plan)
    if plan.is_first and plan.has_data:
        _check_data_is_current(plan)


def _check_ca_is_trusted(plan: Plan) -> None:
    name = ca_name(plan.cluster.cas[-1])
    for node, status in _ask_others(plan, "/status", decode_status):
        if status is not None and status.trusted_cas:
            if name not in status.trusted_cas:
                raise ConfigError(f"{node} does not trust the cluster file's new CA yet. {_FIRST}")
            continue
        why = "runs an earlier version" if status else "does not accept the file's admin login"
        doubt = f"cannot check that {node} trusts the cluster file's new CA, because it {why}"
        if not plan.cluster.has_all_keys:
            raise ConfigError(f"{doubt}. {_FIRST}")
        echo(f"warning: {doubt}", err=True)


def _check_data_is_current(plan: Plan) -> None:
    """`raftmq uninstall` keeps the data, with which a removed node would only exit again."""
    for _, cluster in _ask_others(plan, "/cluster/members", decode_cluster):
        members = cluster.nodes if cluster else ()
        if any((each.node, each.state) == (plan.node.id, "removed") for each in members):
            raise ConfigError(
                f"{plan.data_dir} has the data of {plan.node.id} from before its removal: to add "
                "the node again, first run `raftmq uninstall --delete-data`"
            )


def _ask_others(
    plan: Plan, path: str, decode: Callable[[bytes], _T]
) -> Iterator[tuple[NodeEntry, _T | None]]:
    """Yield each running node with its response, or with None if the request fails."""
    login = ADMIN_NAME, plan.cluster.admin_password.encode()
    with NamedTemporaryFile("w") as cas:  # this machine may have no files yet
        cas.write(plan.cluster.shared_files()["ca.crt"])
        cas.flush()
        for node in listening(plan.others):
            url, response = f"https://{join_address(node.host, node.http_port)}", None
            with suppress(OSError, msgspec.DecodeError):
                code, body = fetch(url, path, trust=TlsFiles(ca=cas.name), login=login)
                response = decode(body) if code == 200 else None
            yield node, response
