"""Validates the `Host` header of browser requests to prevent DNS rebinding.

Without this check, another website could reach a node by pointing its own domain name at the node's
address.
"""

import re
from collections.abc import Callable, Iterable, Mapping
from ipaddress import ip_address
from typing import Final

from broker.config import Config, split_address, split_names
from broker.wire.status import ClusterStatus

OPEN_PATHS: Final = ("/health", "/ready")
"""Probe paths that accept any host name, because their responses contain no data."""

_BROWSER_HEADERS: Final = (
    "Origin",
    "Referer",
    "Accept-Language",
    "Sec-Fetch-Site",
    "Sec-Fetch-Mode",
)
_PORT: Final = re.compile(r":[0-9]*$")


class KnownHosts:
    """The allowed host names: those of the cluster's machines and any the operator adds."""

    def __init__(
        self,
        own: Iterable[str] = (),
        added: Iterable[str] = (),
        nodes: Callable[[], Iterable[str]] = lambda: (),
    ) -> None:
        """Collect the allowed host names.

        Args:
            own: This node's names.
            added: Names configured by the operator, for example those of proxies.
            nodes: Returns the hosts of the current cluster members.
        """
        self._added = frozenset(name.lower() for name in added)
        self._own = self._added.union(name.lower() for name in own)
        self._nodes = nodes

    def rejection_reason(self, method: str, path: str, headers: Mapping[str, str]) -> str:
        """Return the reason for rejecting a request, or "" if it is allowed."""
        if path in OPEN_PATHS or not _is_browser(headers):
            return ""
        authority = headers.get("Host", "").lower()
        host = _host_of(authority)
        if not self._is_allowed(host):
            return (
                f"host name {host[:64]!r} is not allowed for browsers and browser-like clients "
                "such as fetch in Node.js: use the node's IP address, add the name to "
                "--http-names (RAFTMQ_HTTP_NAMES), or turn security on"
            )
        origin = headers.get("Origin")
        if origin is None or method in ("GET", "HEAD") or self._is_own_origin(origin, authority):
            return ""
        return f"cross-site write requests from {origin[:64]!r} are not allowed"

    def _is_allowed(self, host: str) -> bool:
        if not host:
            return False
        # Single-label names resolve only on the local network, so no other site can own one.
        if _is_address(host) or "." not in host or host.endswith(".localhost"):
            return True
        return host in self._own or host in {node.lower() for node in self._nodes()}

    def _is_own_origin(self, origin: str, authority: str) -> bool:
        """Return whether `origin` is this node or a proxy in front of it."""
        asked_from = origin.lower().partition("://")[2]
        return asked_from == authority or _host_of(asked_from) in self._added


def known_hosts(config: Config, machine: str, members: Callable[[], ClusterStatus]) -> KnownHosts:
    """Build the allowed host names from the settings, machine name and member list."""
    own = (config.http_host, config.host, config.peer_host, config.advertise_host, machine)
    founders = (peer.host for peer in config.cluster_nodes)
    linked = config.dashboard_url and _host_of(config.dashboard_url.split("/")[2].lower())
    return KnownHosts(
        (*own, *founders),
        (*split_names(config.http_names), *filter(None, [linked])),
        lambda: (split_address(node.address)[0] for node in members().nodes),
    )


def _is_browser(headers: Mapping[str, str]) -> bool:
    agent = headers.get("User-Agent", "")
    return agent.startswith("Mozilla/") or any(name in headers for name in _BROWSER_HEADERS)


def _host_of(authority: str) -> str:
    """Return the host without its port, IPv6 brackets or trailing dot."""
    return _PORT.sub("", authority).strip("[]").removesuffix(".")


def _is_address(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True
