"""Asks a cluster about its nodes, with the login and the CA that are installed on this machine."""

import socket
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec

from broker.cli.http_client import error_text, fetch
from broker.cli.node_requests import RESPONSE_TIMEOUT_S
from broker.config import WILDCARDS, join_address, split_address, split_names, variable
from broker.errors import ConfigError
from broker.installation import layout
from broker.installation.cluster_file import NodeEntry
from broker.security.credentials import read_password
from broker.security.tls import TlsFiles
from broker.system.futures import call_in_thread
from broker.wire.access import ADMIN_NAME
from broker.wire.status import ClusterStatus, decode_cluster

CONNECT_S: Final = 3.0
TRUST: Final = TlsFiles(ca=f"/{layout.CA}")


def listening(nodes: Sequence[NodeEntry]) -> list[NodeEntry]:
    """Return the nodes whose peer ports accept a connection."""
    return [node for node, fault in connection_faults(nodes).items() if not fault]


def connection_faults(nodes: Sequence[NodeEntry]) -> dict[NodeEntry, str]:
    """Return for each node why its peer port accepts no connection, or ""."""
    probes = {node: call_in_thread(partial(_try, node), "raftmq-probe") for node in nodes}
    return {node: probe.result() for node, probe in probes.items()}


def _try(node: NodeEntry) -> str:
    port = f"port {node.peer_port}"
    try:
        socket.create_connection((node.host, node.peer_port), CONNECT_S).close()
    except socket.gaierror:
        return "has a name that this machine cannot resolve: check DNS or /etc/hosts"
    except ConnectionRefusedError:
        return f"refused the connection to {port}: install it, or start its node"
    except TimeoutError:
        return f"timed out on {port}: check the firewall, and that the machine is running"
    except OSError as error:
        return f"is unreachable on {port} ({error.strerror}): check the machine and the firewall"
    return ""


def admin_login() -> tuple[str, bytes]:
    return ADMIN_NAME, read_password(f"/{layout.ADMIN_PASSWORD}", "the admin password")


def http_addresses(settings: dict[str, str]) -> list[str]:
    """Return the HTTP addresses of the nodes in an installed node's settings, its own first."""
    host = settings.get(variable("http_host"), "").strip("[]")
    port = int(settings.get(variable("http_port")) or NodeEntry("", "").http_port)
    found = [join_address("127.0.0.1" if host in WILDCARDS or not host else host, port)]
    for entry in split_names(settings.get(variable("cluster_nodes"), "")):
        id, _, address = entry.partition(":")
        if id != settings.get(variable("node_id")):
            host, peer_port = split_address(address)
            found.append(join_address(host, peer_port + 1))
    return found


def read_members(addresses: Iterable[str]) -> ClusterStatus:
    """Return the list of the first ready node. Raise `ConfigError` with each node's problem."""
    login, problems = admin_login(), []
    for address in addresses:
        ask = partial(fetch, f"https://{address}", timeout_s=RESPONSE_TIMEOUT_S, trust=TRUST)
        try:
            if ask("/ready", login=("", b""))[0] != 200:  # its list may be outdated
                raise OSError("the node is not ready")
            code, body = ask("/cluster/members", login=login)
        except OSError as error:
            problems.append(f"{address}: {error}")
            continue
        if code in (401, 403):
            raise ConfigError(
                f"the cluster rejects /{layout.ADMIN_PASSWORD}: write the current password of "
                f"'{ADMIN_NAME}' to it, or see `raftmq manual security#change-a-password`"
            )
        with suppress(msgspec.DecodeError):
            if code == 200:
                return decode_cluster(body)
        problems.append(f"{address}: {error_text(code, body)}")
    raise ConfigError(f"no node has reported the cluster's members ({'; '.join(problems)})")
