"""Builds the engine's client authentication settings: passwords, origins and the audit log."""

import logging
import secrets
from collections.abc import Callable
from typing import Final

from broker.config import Config
from broker.core.sessions.logins import ClientAuth, Origin
from broker.security.credentials import Secret, admin_password, hash_password
from broker.server.audit_writer import AuditWriter
from broker.server.exposure import ADMIN_PASSWORD_OPTION, is_local
from broker.server.net.router_socket import Port

OWN_KEY_BYTES: Final = 32
log = logging.getLogger("raftmq.node")


def client_auth(
    config: Config,
    clients: Port,
    audit: AuditWriter,
    *,
    founds: bool,
    guards_remote: Callable[[], bool] = bool,
) -> ClientAuth:
    """Return the settings and callbacks that the engine needs to authenticate clients."""
    admin = admin_password(config)
    return ClientAuth(
        origin=lambda identity: Origin(*clients.origin(identity)),
        own_key=secrets.token_bytes(OWN_KEY_BYTES),
        admin=hash_password(admin) if admin else None,
        app=next(map(hash_password, Secret(config, "app_password").lines), None),
        is_safe=not config.missing_security,
        founds=founds and not config.missing_security,
        audit=audit.write,
        recorded=audit.records,
        resets_admin=config.reset_admin,
        lacks=tuple(name for name in config.missing_security if name != ADMIN_PASSWORD_OPTION),
        is_alone=is_local(config.peer_host),
        warn=log.warning,
        handshakes_waiting=clients.handshakes_waiting,
        guards_remote=guards_remote,
    )
