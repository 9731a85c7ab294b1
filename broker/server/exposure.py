"""Determines whether other machines can use a node without logging in, and suggests a fix.

node listens on                                   starts        warns
127.0.0.1 only                                    yes           no
a network; all security settings, or security on  yes           no
a network; security settings missing              yes           in the log, /status and metrics
... with --require-security                       no: code 2    the error names what is missing
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from ipaddress import ip_address
from pathlib import Path
from typing import Final, Protocol

from broker.config import WILDCARDS, Config
from broker.errors import ConfigError
from raftlog.store.peek import peek

SECURED: Final = "secured"
"""Store key that records the last known security state, on or off."""
ON, OFF = b"1", b"0"
CONFIRM_OFF_S: Final = 10.0
"""Seconds for which security must stay off before an up-to-date node stores that state on disk."""

OPEN: Final = "anyone who can reach this node has full access without logging in"


ADMIN_PASSWORD_OPTION: Final = "--admin-password-file"
"""The option that creates the first user. A cluster that already has users doesn't need it."""


class MetaRecords(Protocol):
    """The part of the store that this module uses."""

    def read_meta(self, name: str) -> bytes | None: ...
    def write_meta(self, name: str, value: bytes) -> None: ...


def is_local(host: str) -> bool:
    """Return whether a listen address is reachable only from this machine."""
    if host in WILDCARDS:
        return False
    try:
        return ip_address(host.partition("%")[0]).is_loopback
    except ValueError:
        pass
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError:
        return False  # the node cannot listen there either
    return all(ip_address(str(place[0]).partition("%")[0]).is_loopback for *_, place in found)


def is_remotely_reachable(config: Config) -> bool:
    """Return whether any of the node's ports is reachable from another machine."""
    return not all(map(is_local, {config.host, config.peer_host, config.http_host}))


def exposure_warning(config: Config) -> str:
    """Return the warning for an unsecured node, including how to secure it."""
    missing = ", ".join(config.missing_security)
    return f"{OPEN}: {f'set {missing}' if missing else 'run `raftmq security on`'}"


def check_exposure(config: Config) -> str:
    """Check the security settings and return a description of who can use the node.

    Raise `ConfigError` if `require_security` is set and a required setting is missing.
    """
    if not is_remotely_reachable(config):
        return "only this machine can reach the node"
    stored = peek(Path(config.data_dir), SECURED)
    is_new = stored is None
    is_on = stored is not None and stored[1] == ON
    missing = config.missing_security
    if config.require_security:
        # A joining node learns from the cluster whether users exist.
        needs_none = is_on or (is_new and bool(config.join))
        lacks = [name for name in missing if not (needs_none and name == ADMIN_PASSWORD_OPTION)]
        if lacks:
            raise ConfigError(
                f"--require-security: {OPEN}: set {', '.join(lacks)}, or listen only on 127.0.0.1"
            )
    if is_on or (is_new and not missing):
        return "clients must log in"
    return f"warning: {exposure_warning(config)}"


class Exposure:
    """Tracks whether security is on, and persists that state across restarts."""

    def __init__(
        self,
        config: Config,
        kept: MetaRecords,
        *,
        secured: bool,
        is_secured: Callable[[], bool] = lambda: False,
        is_ready: Callable[[], bool] = lambda: False,
    ) -> None:
        """Load the stored security state, or initialize it.

        `is_secured` and `is_ready` are not called before the first `persist_state`, `is_on` or
        `warning`.

        Args:
            config: The node's settings.
            kept: The store that persists the state.
            secured: For a new data directory, whether the cluster has security or is being
                created with it.
            is_secured: Returns whether security is on according to the node's replica.
            is_ready: Returns whether the node is up to date.
        """
        self._config, self._kept = config, kept
        self._secured, self._is_ready = is_secured, is_ready
        stored = kept.read_meta(SECURED)
        self._stored_on = secured if stored is None else stored == ON
        if stored is None:
            kept.write_meta(SECURED, ON if secured else OFF)
        self._off_since: float | None = None
        self._listens = is_remotely_reachable(config)
        self._is_alone = is_local(config.peer_host)

    @property
    def is_expected(self) -> bool:
        """Whether security was last known to be on, or will be on in a new cluster."""
        return self._stored_on

    def persist_state(self) -> None:
        """Store whether security is on, so that the node knows immediately after a restart."""
        now = self._secured()
        if now == self._stored_on or not (now or self._is_ready()):
            self._off_since = None
            return
        if not now:
            self._off_since = self._off_since or time.monotonic()
            if time.monotonic() - self._off_since < CONFIRM_OFF_S:
                return
        self._stored_on, self._off_since = now, None
        self._kept.write_meta(SECURED, ON if now else OFF)

    def is_on(self) -> bool:
        """Return whether security is on. Just after a restart, the stored state applies."""
        return self._stored_on or self._secured()

    def requires_peer_auth(self) -> bool:
        """Return whether peers must authenticate with the cluster secret."""
        lacks = not (self._config.tls_cert and self._config.has_secret("cluster_secret"))
        return self.is_on() and not (lacks and self._is_alone)

    def warning(self) -> str:
        """Return a warning if other machines can use the node without logging in, otherwise ""."""
        if not self._listens or self.is_on():
            return ""
        return exposure_warning(self._config)
