"""Determines whether other machines can use a node without logging in, and suggests a fix.

For a node that listens on a network while security is off:

settings                                 remote clients and peers    health check
none                                     have full access            warning
--require-security                       must authenticate           none
... and --allow-anonymous                have full access            warning
... on a directory that is `EXEMPT`      have full access            critical

With --require-security, such a node does not start if a security setting is missing.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from ipaddress import ip_address
from pathlib import Path
from typing import Final, Protocol

from broker.config import WILDCARDS, Config
from broker.errors import ConfigError, ResourceUnusable
from raftlog.store.peek import peek

SECURED: Final = "secured"
"""Store key that records the last known security state, on or off."""
EXEMPT: Final = "exempt"
"""Store key that records whether --require-security is suspended; absent before version 0.4.0.

Earlier versions served anonymous clients despite that setting, and an upgrade must not lock those
out. The exemption ends permanently when security is turned on, or when the node starts with
settings that do not need it.
"""
ON, OFF = b"1", b"0"
CONFIRM_OFF_S: Final = 10.0
"""Seconds for which security must stay off before an up-to-date node stores that state on disk."""

OPEN: Final = "anyone who can reach this node has full access without logging in"
GUARDED: Final = (
    "remote clients must log in because of --require-security, but local ones have full access "
    "until you run `raftmq security on`"
)
UNUSED_ALLOWANCE: Final = "--allow-anonymous has no effect while security is on: remove it"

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


def forbids_anonymous(config: Config) -> bool:
    """Return whether the settings require authentication even while security is off."""
    return config.require_security and not config.allow_anonymous


def exposure_warning(config: Config) -> str:
    """Return the warning for an unsecured node, including how to secure it."""
    if forbids_anonymous(config):
        return (
            f"{OPEN}, despite --require-security, so that the upgrade locks no client out: add "
            "users for the clients, and then run `raftmq security on`"
        )
    missing = ", ".join(config.missing_security)
    if config.allow_anonymous and not missing:
        return f"{OPEN}: run `raftmq security on`, and then remove --allow-anonymous"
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
        text = (
            f"--require-security: other machines can reach this node: set {', '.join(lacks)}, "
            "or listen only on 127.0.0.1"
        )
        if is_new and lacks == [ADMIN_PASSWORD_OPTION]:
            raise ResourceUnusable(f"{text}. If the node has run before, mount {config.data_dir}")
        if lacks:
            raise ConfigError(text)
    if is_on or (is_new and not missing):
        return f"warning: {UNUSED_ALLOWANCE}" if config.allow_anonymous else "clients must log in"
    if forbids_anonymous(config):
        exempt = peek(Path(config.data_dir), EXEMPT)
        if exempt is None:
            return "remote clients must log in"
        if exempt[1] == OFF:
            return GUARDED
        if exempt[1] is None:
            return (
                "warning: security is off, so if an earlier version served anonymous remote "
                "clients, this one will too: run `raftmq security on`"
            )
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
        was_open: Callable[[], bool] = lambda: False,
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
            was_open: Returns whether the stored log ends with users and with security off. Earlier
                versions did not record where they listened, but one that listened on a network
                with --require-security had the admin password, and so created a user.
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
        self._forbids_anonymous = self._listens and forbids_anonymous(config)
        exempt = kept.read_meta(EXEMPT)
        self._is_exempt = self._forbids_anonymous and (
            was_open() if exempt is None else exempt == ON
        )
        if exempt != (value := ON if self._is_exempt else OFF):
            kept.write_meta(EXEMPT, value)

    @property
    def is_expected(self) -> bool:
        """Whether security was last known to be on, or will be on in a new cluster."""
        return self._stored_on

    def persist_state(self) -> None:
        """Store whether security is on, so that the node knows immediately after a restart."""
        now = self._secured()
        if now and self._is_exempt and self._is_ready():  # the log may yet turn it off again
            self._is_exempt = False
            self._kept.write_meta(EXEMPT, OFF)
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

    def is_exempt(self) -> bool:
        """Return whether the node serves anonymous remote clients despite its settings."""
        return self._is_exempt

    def guards_remote(self) -> bool:
        """Return whether remote clients must log in even while security is off."""
        return self._forbids_anonymous and not self._is_exempt

    def requires_peer_auth(self) -> bool:
        """Return whether peers must authenticate with the cluster secret."""
        if self.guards_remote() and not self._is_alone:
            return True
        lacks = not (self._config.tls_cert and self._config.has_secret("cluster_secret"))
        return self.is_on() and not (lacks and self._is_alone)

    def warning(self) -> str:
        """Return a warning if other machines can use the node without logging in, otherwise ""."""
        if not self._listens or self.is_on() or self.guards_remote():
            return ""
        return exposure_warning(self._config)

    def startup_warning(self) -> str:
        """Return what the operator must still do to secure the node, or ""."""
        if self.is_on():
            return UNUSED_ALLOWANCE if self._config.allow_anonymous else ""
        return GUARDED if self.guards_remote() else self.warning()
