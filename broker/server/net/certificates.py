"""Loads and reloads a node's TLS certificate, and logs TLS and peer authentication failures.

If the files are invalid at startup, the node does not start. Afterward, it checks them for changes
every 10 s and on SIGHUP. Valid new files are used for all new connections. If they are invalid, the
node logs an error and keeps the previous certificate.

The node validates the certificate with in-memory handshakes against itself, once as a client and
once as a peer.
"""

import logging
import ssl
import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, Final

from broker.config import Config, split_address
from broker.errors import ConfigError, ResourceUnusable
from broker.security.tls import (
    Fault,
    TlsFault,
    TlsFiles,
    WatchedFiles,
    client_context,
    expected_name,
    fault_message,
    server_context,
)
from broker.server.net.certificate_chain import find_first_expiry

LOOK_S: Final = 10.0
WARN_S: Final = 21 * 86_400.0
"""How long before the certificate expires the node starts logging a daily warning."""
DAY_S: Final = 86_400.0
_NAMES: Final = TlsFiles("--tls-ca", "--tls-cert", "--tls-key")

log = logging.getLogger("raftmq.tls")


def peer_context(config: Config) -> ssl.SSLContext:
    """Return the TLS context for connecting to peers. Raise `ConfigError` if a file is invalid."""
    return client_context(TlsFiles(config.tls_ca, config.tls_cert, config.tls_key), _NAMES)


class Certificates:
    """This node's certificate and its TLS contexts for incoming and outgoing connections."""

    def __init__(self, config: Config) -> None:
        """Load the certificate. Raise `ConfigError` if clients or peers would reject it."""
        self._trust = TlsFiles(config.tls_ca, config.tls_cert, config.tls_key)
        self._asked = (
            (
                split_address(config.client_address)[0],
                "the name advertised to clients (--advertise-host)",
            ),
            (config.peer(config.node_id).host, "the name that peers use (--cluster-nodes)"),
        )
        self._warn_at = 0.0
        self._files = WatchedFiles(*self._trust.paths)
        self._load()

    def server(self) -> ssl.SSLContext:
        """Return the current context for accepting connections."""
        return self._server

    def peer(self) -> ssl.SSLContext:
        """Return the current context for connecting to peers."""
        return self._peer

    @property
    def left_s(self) -> float:
        """Seconds until the certificate expires, or `expiring_ca` if that is earlier."""
        return self._ends - time.time()

    def reload_if_changed(self, *, at_once: bool = False) -> None:
        """Reload the files if they have changed, and warn if the certificate expires soon.

        With `at_once`, invalid files are reported immediately; see `WatchedFiles`.
        """
        kept = "cannot reload the certificate; keeping the previous one: %s"
        if self._files.reload_if_changed(
            self._load, lambda error: log.error(kept, error), at_once=at_once
        ):
            log.info("new connections use the new certificate, valid until %s", self._expiry_text())
        if self.left_s < WARN_S and time.monotonic() >= self._warn_at:
            self._warn_at = time.monotonic() + DAY_S
            if self.expiring_ca:
                text = "the %s in the chain of %s expires on %s: replace it; no restart is needed"
                log.warning(text, self.expiring_ca, self._trust.cert, self._expiry_text())
                return
            log.warning(
                "the certificate in %s expires on %s: replace the file; no restart is needed",
                self._trust.cert,
                self._expiry_text(),
            )

    def _expiry_text(self) -> str:
        return datetime.fromtimestamp(self._ends, UTC).strftime("%Y-%m-%d %H:%M UTC")

    def _load(self) -> None:
        server = server_context(self._trust, _NAMES)
        peer = client_context(self._trust, _NAMES)
        for host, how in self._asked:
            try:
                expiry = find_first_expiry(server, peer, expected_name(host))
            except TlsFault as fault:
                raise ResourceUnusable(_certificate_error(self._trust, fault, host, how)) from fault
            except ValueError as error:
                raise ConfigError(f"{host}, {how}, is not a valid host name") from error
        self._server, self._peer = server, peer
        self._ends, self.expiring_ca = expiry
        subjects: list[Any] = [ca["subject"] for ca in peer.get_ca_certs() if self._trust.ca]
        #: the common names of the CAs in `--tls-ca`
        self.trusted_cas = tuple(
            name
            for parts in subjects
            for part in parts
            for key, name in part
            if key == "commonName"
        )


_OWN_CERTIFICATE_ERRORS: Final = {
    Fault.UNKNOWN_CA: (
        "is not signed by a CA that this system trusts: specify its CA file with --tls-ca"
    ),
    Fault.WRONG_NAME: (
        "is not valid for {host}, {how}: have the certificate reissued to include this name"
    ),
    Fault.EXPIRED: "has expired: replace it, or the CA in its chain that has expired",
    Fault.NOT_YET_VALID: "is not valid yet: check this machine's clock",
    Fault.OTHER: "cannot be used: {fault}",
}


def _certificate_error(trust: TlsFiles, fault: TlsFault, host: str, how: str) -> str:
    if fault.fault is Fault.UNKNOWN_CA and trust.ca:
        return (
            f"--tls-ca {trust.ca} does not contain the CA that signed --tls-cert {trust.cert}: "
            "specify that CA's file. If there are intermediate CAs, add their certificates to "
            "--tls-cert"
        )
    text = fault_message(_OWN_CERTIFICATE_ERRORS, fault, told=fault.told, host=host, how=how)
    return f"--tls-cert {trust.cert} {text}"


# --- Logging of failed connections ---------------------------


type OnFault = Callable[[str, TlsFault], None]

REPEAT_INTERVAL_S: Final = 60.0
"""Minimum interval between identical log messages."""
SUPPRESSED_MAX: Final = 100
INCOMING_INTERVAL_S: Final = 1.0
"""Minimum interval between log messages caused by incoming connections."""
_suppressed_until: dict[str, float] = {}


def _warn_once(text: str) -> bool:
    """Log a warning unless it was logged recently. Return whether it was logged."""
    now = time.monotonic()
    if now < _suppressed_until.get(text, 0.0):
        return False
    if len(_suppressed_until) >= SUPPRESSED_MAX:
        _suppressed_until.clear()
    _suppressed_until[text] = now + REPEAT_INTERVAL_S
    log.warning("%s", text)
    return True


def _warn_incoming(text: str) -> None:
    """Log a warning about an incoming connection, at most once per `INCOMING_INTERVAL_S`."""
    now = time.monotonic()
    if now >= _suppressed_until.get("", 0.0) and _warn_once(text):
        _suppressed_until[""] = now + INCOMING_INTERVAL_S


def log_rejected_peer(address: str, why: str) -> None:
    """Log that a connection to the peer port failed authentication."""
    _warn_incoming(f"rejected a peer connection from {address}: {why}")


def log_rejected_by_peer(text: str) -> None:
    """Log that a peer rejected this node's connection."""
    _warn_once(text)


_CLIENT_ERRORS: Final = {
    Fault.CLEAR_TEXT: (
        "{address} requested TLS, but this node has no certificate: set --tls-cert and "
        "--tls-key, or use raftmq:// in the client"
    ),
    Fault.UNKNOWN_CA: (
        "{address} does not trust the CA that signed this node's certificate: give the client "
        "the CA file with ?ca=FILE in the URL or in RAFTMQ_CA"
    ),
    Fault.REFUSED: (
        "{address} rejected this node's certificate without giving a reason. Check that the "
        "client trusts the CA, that it connects with a name that the certificate covers, and "
        "that its clock is correct"
    ),
    Fault.EXPIRED: (
        "{address} reports that this node's certificate has expired: replace the --tls-cert and "
        "--tls-key files, or correct the client's clock"
    ),
    Fault.OTHER: "the TLS handshake with {address} failed: {fault}",
}


def log_client_tls_failure(address: str, fault: TlsFault) -> None:
    """Log why a client's TLS handshake failed and how to fix it."""
    _warn_incoming(fault_message(_CLIENT_ERRORS, fault, told=True, address=address))


def log_incoming_tls_failure(address: str, fault: TlsFault) -> None:
    """Log a failed TLS handshake of a connecting peer. The peer logs the remedy itself."""
    if fault.fault is not Fault.CLEAR_TEXT:
        _warn_incoming(f"the TLS handshake with the node at {address} failed: {fault}")


_PEER_LINK_ERRORS: Final = {
    Fault.UNKNOWN_CA: (
        "its certificate is signed by a CA that is not in this node's --tls-ca: use one CA for "
        "all nodes, or add every CA to that file"
    ),
    Fault.WRONG_NAME: (
        "its certificate is not valid for this name: have the certificate reissued for the name in "
        "--cluster-nodes"
    ),
    Fault.EXPIRED: (
        "its certificate has expired: replace the --tls-cert and --tls-key files on that node"
    ),
    Fault.OTHER: "the TLS handshake failed: {fault}",
}


def log_outgoing_tls_failure(place: str, fault: TlsFault) -> None:
    """Log why TLS failed on an outgoing connection to a peer."""
    if fault.fault is Fault.CLEAR_TEXT:
        _warn_once(
            f"the node at {place} has no certificate: traffic to it is not encrypted until "
            "--tls-cert and --tls-key are set on that node"
        )
    else:
        why = fault_message(_PEER_LINK_ERRORS, fault, told=False)
        _warn_once(f"cannot connect to the node at {place}: {why}")
