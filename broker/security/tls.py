"""Sans-I/O TLS for clients and nodes.

`Tls.decrypt` turns received bytes into plaintext, after which `pending_output` returns any
handshake bytes to send back. `Tls.encrypt` turns plaintext into bytes to send, and buffers it until
the handshake completes.

A failed handshake raises `TlsFault`. Clients and nodes each have their own message for each
`Fault`.
"""

import contextlib
import os
import ssl
from collections.abc import Callable, Iterable, Mapping
from enum import Enum, auto
from typing import Any, Final, NamedTuple

from broker.errors import ConfigError, ResourceUnusable
from broker.security.certificate_files import (
    CERTIFICATE,
    KEY,
    PemFault,
    blocks_in,
    check_file,
    is_clean,
    load_chain,
)
from broker.system.text_files import expand_home

HANDSHAKE: Final = 0x16
"""First byte of a TLS connection. ZeroMQ starts with 0xFF, and HTTP with a letter."""
ALERT: Final = 0x15
CURVE: Final = "prime256v1"
"""The elliptic curve for key exchange, which is universally supported and FIPS approved.

With OpenSSL's default groups, handshakes are six times slower.
"""
OPENED_BYTES: Final = 256 << 10
PIECE_BYTES: Final = 64 << 10
"""Maximum bytes passed to OpenSSL in one call, because a connection's buffers never shrink."""
CA_VARIABLE: Final = "RAFTMQ_CA"
FILE_BYTES_MAX: Final = 4 << 20
"""Maximum size read from a certificate file. A system CA bundle is about 0.2 MB."""

_opened = memoryview(bytearray(OPENED_BYTES))
"""Shared buffer for decrypted data. Reading without a preallocated buffer is four times slower.

It is not thread-safe, so only a node's event loop uses it. Clients pass their own buffer.
"""


class Fault(Enum):
    """The reasons why a TLS handshake can fail."""

    CLEAR_TEXT = auto()  #: the other side doesn't use TLS
    UNKNOWN_CA = auto()
    WRONG_NAME = auto()
    EXPIRED = auto()
    NOT_YET_VALID = auto()
    WANTS_CERTIFICATE = auto()  #: the other side requires a client certificate
    REFUSED = auto()  #: the other side rejected our certificate without giving a reason
    OTHER = auto()


class TlsFault(Exception):
    """A TLS handshake failed, or the received data is not valid TLS."""

    verify_code = 0  #: OpenSSL's reason for rejecting a certificate

    def __init__(self, fault: Fault, text: str, *, told: bool = False) -> None:
        """Create the error. `told` is true if the other side reported it in a TLS alert."""
        super().__init__(text)
        self.fault, self.told = fault, told


_VERIFY_FAULTS: Final = {
    **dict.fromkeys((2, 18, 19, 20, 21, 27), Fault.UNKNOWN_CA),
    **dict.fromkeys((62, 64), Fault.WRONG_NAME),
    9: Fault.NOT_YET_VALID,
    10: Fault.EXPIRED,
}
"""Maps OpenSSL's X509_V_ERR_* codes to the reasons why this side rejected a certificate."""

_DAMAGED_CA: Final = (6, 7, 13, 14, 24, 32, 34, 79)
"""The codes that result from a changed byte in the key, dates or extensions of a trusted CA."""

_ALERT_FAULTS: Final = {
    "UNKNOWN_CA": Fault.UNKNOWN_CA,
    "BAD_CERTIFICATE": Fault.REFUSED,
    "CERTIFICATE_EXPIRED": Fault.EXPIRED,
    "CERTIFICATE_REQUIRED": Fault.WANTS_CERTIFICATE,
}
"""Maps the name of a TLS alert from the other side, without its prefix, to a `Fault`."""

_NO_TLS: Final = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG")
"""The errors that different OpenSSL versions report if the other side responds without TLS."""


def fault_of(error: ssl.SSLError) -> TlsFault:
    """Convert an `ssl.SSLError` to a `TlsFault`."""
    if isinstance(error, ssl.SSLCertVerificationError):
        fault = TlsFault(_VERIFY_FAULTS.get(error.verify_code, Fault.OTHER), error.verify_message)
        fault.verify_code = error.verify_code
        return fault
    reason = error.reason or str(error)
    if reason in _NO_TLS:
        return TlsFault(Fault.CLEAR_TEXT, "the other side does not use TLS")
    if "_ALERT_" in reason:
        alert = reason.partition("_ALERT_")[2]
        return TlsFault(_ALERT_FAULTS.get(alert, Fault.OTHER), _words(alert), told=True)
    return TlsFault(Fault.OTHER, _words(reason))


def _words(name: str) -> str:
    return name.replace("_", " ").lower()


class Certificate(NamedTuple):
    fields: dict[str, Any]  #: in the form of `ssl.SSLSocket.getpeercert`
    encoded: str | bytes  #: PEM or DER


class Tls:
    """One side of a TLS connection."""

    __slots__ = ("_begun", "_buffer", "_early", "_incoming", "_object", "_outgoing", "ready")

    def __init__(
        self, context: ssl.SSLContext, host: str | None = None, buffer: memoryview = _opened
    ) -> None:
        """Start a TLS connection.

        A client passes the `host` that the server's certificate must match. A server passes None.
        """
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._object = context.wrap_bio(
            self._incoming, self._outgoing, server_side=host is None, server_hostname=host
        )
        self._buffer = buffer
        self._begun = host is None  #: the other side is known to use TLS
        self._early: list[bytes] = []  #: plaintext buffered until the handshake completes
        self.ready = False  #: the handshake has completed
        if host is not None:
            self._do_handshake()

    def decrypt(self, data: bytes) -> bytes:
        """Decrypt received bytes and return the plaintext.

        Raise `TlsFault` on failure; `pending_output` then returns the alert to send to the other
        side.
        """
        if not self._begun:
            if data[0] not in (HANDSHAKE, ALERT):
                raise TlsFault(Fault.CLEAR_TEXT, "the other side does not use TLS")
            self._begun = True
        if len(data) > PIECE_BYTES:
            pieces = range(0, len(data), PIECE_BYTES)
            return b"".join([self.decrypt(data[at : at + PIECE_BYTES]) for at in pieces])
        incoming, tls, buffer = self._incoming, self._object, self._buffer
        incoming.write(data)
        if not self.ready and not self._do_handshake():
            return b""
        at, whole = 0, b""
        # OpenSSL consumes all input, even an incomplete record.
        while incoming.pending or tls.pending():
            if len(buffer) - at < 16 << 10:
                whole, at = whole + bytes(buffer[:at]), 0
            try:
                count = tls.read(len(buffer) - at, buffer[at:])
            except ssl.SSLWantReadError:
                break
            except ssl.SSLError as error:
                raise fault_of(error) from error
            if not count:
                # The other side has shut down TLS. Discard the data that OpenSSL leaves unread.
                incoming.read()
                break
            at += int(count)
        said = bytes(buffer[:at])
        return whole + said if whole else said

    def encrypt(self, *data: bytes) -> bytes:
        """Encrypt data for sending. Until the handshake completes, buffer it and return b""."""
        if not self.ready:
            self._early += data
            return b""
        sealed: list[bytes] = []
        for each in data:
            if len(each) <= PIECE_BYTES:
                self._object.write(each)
                continue
            view = memoryview(each)
            for at in range(0, len(each), PIECE_BYTES):
                self._object.write(view[at : at + PIECE_BYTES])
                sealed.append(self._outgoing.read())
        if not sealed:
            return self._outgoing.read()
        return b"".join((*sealed, self._outgoing.read()))

    def pending_output(self) -> bytes:
        """Return pending protocol bytes to send, such as handshake messages."""
        return self._outgoing.read() if self._outgoing.pending else b""

    def peer_chain(self, *, verified: bool) -> list[Certificate]:
        """Return the other side's certificates, its own first, as verified or else as sent."""
        # The public methods do not decode the certificates.
        inner = self._object._sslobj  # type: ignore[attr-defined]
        chain = inner.get_verified_chain() if verified else inner.get_unverified_chain()
        return [Certificate(each.get_info(), each.public_bytes()) for each in chain]

    def _do_handshake(self) -> bool:
        try:
            self._object.do_handshake()
        except ssl.SSLWantReadError:
            return False
        except ssl.SSLError as error:
            raise fault_of(error) from error
        self.ready = True
        for each in self._early:
            self._object.write(each)
        self._early.clear()
        return True


# --- Contexts: certificates to present and CAs to trust -----------


class TlsFiles(NamedTuple):
    """The paths of one side's TLS files. Each is "" if unset."""

    ca: str = ""  #: PEM file or directory of trusted CAs; "" for the system's CAs
    cert: str = ""  #: this side's certificate and its chain
    key: str = ""  #: the private key; "" if it is in the certificate file
    ca_data: bytes = b""  #: trusted CAs in DER, which take precedence over `ca`

    @property
    def paths(self) -> tuple[str, str, str]:
        return self.ca, self.cert, self.key


def client_context(trust: TlsFiles, names: TlsFiles) -> ssl.SSLContext:
    """Return a context for outgoing connections. Raise `ConfigError` if a file is unusable.

    `names` holds the name of each file's setting, for error messages.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    _set_up(context)
    # Corporate CA files often contain only the issuing CA and not its root.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if trust.ca_data:
        context.load_verify_locations(cadata=trust.ca_data)
    elif os.path.isdir(trust.ca):
        context.load_verify_locations(capath=trust.ca)
    elif trust.ca:
        _load_ca_file(context, trust.ca, names.ca)
    else:
        context.load_default_certs()
    if trust.cert:
        load_certificate(context, trust, names)
    return context


def _load_ca_file(context: ssl.SSLContext, path: str, name: str) -> None:
    """Load the trusted CAs from a file."""
    data = _read(path, name)
    certificates = blocks_in(data).certificates
    if certificates:
        _check(path, name, data, CERTIFICATE)  # detect a truncated certificate among several
    try:
        if certificates:
            context.load_verify_locations(cadata="".join(certificates))
        else:
            context.load_verify_locations(path)
    except (OSError, ValueError) as error:
        _check(path, name, data, CERTIFICATE)
        raise ResourceUnusable(
            f"{name} {path} contains a corrupt certificate: copy the file again"
        ) from error


def server_context(trust: TlsFiles, names: TlsFiles) -> ssl.SSLContext:
    """Return a context for incoming connections. Raise `ConfigError` if a file is unusable."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    _set_up(context)
    context.num_tickets = 0  # session resumption is not used
    load_certificate(context, trust, names)
    return context


def _set_up(context: ssl.SSLContext) -> None:
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_ecdh_curve(CURVE)
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_COMPRESSION


def load_certificate(context: ssl.SSLContext, trust: TlsFiles, names: TlsFiles) -> None:
    """Load a certificate and key into a context. Raise `ConfigError` if a file is unusable."""
    cert = _read(trust.cert, names.cert)
    key = _read(trust.key, names.key) if trust.key else cert
    if is_clean(cert) and is_clean(key):
        with contextlib.suppress(OSError, ValueError):
            # Without a password callback, OpenSSL would prompt on the terminal.
            context.load_cert_chain(trust.cert, trust.key or None, password=lambda: "")
            return
    _check(trust.cert, names.cert, cert, CERTIFICATE)
    if not trust.key and not blocks_in(key).keys:
        raise ResourceUnusable(
            f"{names.cert} {trust.cert} contains no private key: set {names.key}"
        )
    _check(trust.key or trust.cert, names.key, key, KEY)
    try:
        is_shown = load_chain(context, blocks_in(cert).certificates, blocks_in(key).keys[0])
    except (OSError, ValueError) as error:
        reason = getattr(error, "reason", None) or ""
        why = _WEAK.get(
            reason,
            f"the certificate or its key is corrupt: copy both files again ({_words(reason)})",
        )
        raise ResourceUnusable(f"{names.cert} {trust.cert}: {why}") from error
    if not is_shown:
        raise ResourceUnusable(
            f"{names.key} {trust.key or trust.cert} does not match the certificate {trust.cert}"
        )


_WEAK: Final = {
    "EE_KEY_TOO_SMALL": "its key is too short to be secure: RSA keys need at least 2048 bits",
    "CA_KEY_TOO_SMALL": "its CA's key is too short to be secure: RSA keys need at least 2048 bits",
    "CA_MD_TOO_WEAK": "its signature (SHA-1 or MD5) is insecure: have the certificate reissued",
}
"""Messages for certificates that OpenSSL rejects as too weak."""


def _read(path: str, name: str) -> bytes:
    try:
        with open(path, "rb") as file:
            return file.read(FILE_BYTES_MAX)
    except OSError as error:
        why = error.strerror or error
        raise ResourceUnusable(f"{name} {path} cannot be read ({why})") from error


def _check(path: str, name: str, data: bytes, wanted: str) -> None:
    try:
        check_file(path, data, wanted)
    except PemFault as fault:
        raise ResourceUnusable(f"{name} {path} {fault}") from fault


# --- Client contexts --------


NAMES_IN_URL: Final = TlsFiles("URL option ca:", "URL option cert:", "URL option key:")
_contexts: dict[TlsFiles, tuple[object, ssl.SSLContext]] = {}


def context_for(trust: TlsFiles) -> ssl.SSLContext:
    """Return the process-wide client context for these files, reloading them if they changed.

    If the files are unusable, return the previous context, or raise `ConfigError` if there is none.
    """
    names = NAMES_IN_URL
    if not trust.ca and os.environ.get(CA_VARIABLE):
        trust, names = trust._replace(ca=os.environ[CA_VARIABLE]), names._replace(ca=CA_VARIABLE)
    ca, cert, key = map(expand_home, trust.paths)
    trust = trust._replace(ca=ca, cert=cert, key=key)
    state = file_signature(trust.paths)
    known = _contexts.get(trust)
    if known is not None and known[0] == state:
        return known[1]
    try:
        context = client_context(trust, names)
    except ConfigError:
        if known is None:
            raise
        return known[1]
    _contexts[trust] = state, context
    return context


def file_signature(paths: Iterable[str]) -> object:
    """Return a value that changes when any of the files is replaced. Empty paths are ignored."""
    found: list[object] = []
    for path in filter(None, paths):
        with contextlib.suppress(OSError):
            status = os.stat(path)
            found.append((path, status.st_ino, status.st_size, status.st_mtime_ns))
    return found


class WatchedFiles:
    """Detects changes to files that a process has loaded. Empty paths are ignored."""

    def __init__(self, *paths: str) -> None:
        self._paths = paths
        self._state = self._failed = self._reported = file_signature(paths)

    def reload_if_changed(
        self,
        load: Callable[[], None],
        complain: Callable[[ConfigError], None],
        *,
        at_once: bool = False,
    ) -> bool:
        """Call `load` if a file has been replaced. Return whether the new files were loaded.

        A failure is passed to `complain` once, and only if it persists until the next call, because
        the files may still be in the middle of an update. With `at_once`, it is reported
        immediately. Loading is retried on every call, because permissions may change or a
        certificate may become valid.
        """
        state = file_signature(self._paths)
        if state == self._state:
            return False
        try:
            load()
        except ConfigError as error:
            if at_once or (state == self._failed and state != self._reported):
                self._reported = state
                complain(error)
            self._failed = state
            return False
        self._state = state
        return True


def expected_name(host: str) -> str:
    """Return the name or address that the host's certificate must contain."""
    return host.partition("%")[0].rstrip(".")


def fault_message(texts: Mapping[Fault, str], fault: TlsFault, *, told: bool, **names: str) -> str:
    """Look up the message for a TLS failure in `texts`, defaulting to the `Fault.OTHER` entry.

    `told` is true if `texts` describes faults that the other side detected, and false if it
    describes faults detected locally.
    """
    is_known = fault.told == told or fault.fault in (Fault.CLEAR_TEXT, Fault.WANTS_CERTIFICATE)
    text = texts.get(fault.fault) if is_known else None
    return (text or texts[Fault.OTHER]).format(fault=fault, **names)


_FOR_CLIENTS: Final = {
    Fault.CLEAR_TEXT: (
        "the node does not use TLS: give it a certificate (--tls-cert, --tls-key), or use "
        "raftmq:// to connect without encryption"
    ),
    Fault.UNKNOWN_CA: (
        "{unknown} that signed its certificate: specify the CA file with ?ca=FILE in the URL or "
        "in {variable}, or check that the URL has not lost its ca_data"
    ),
    Fault.WRONG_NAME: (
        "its certificate is not valid for {host}: connect with a name that the certificate "
        "covers, or have the certificate reissued for {host}"
    ),
    Fault.EXPIRED: (
        "its certificate has expired: replace the --tls-cert and --tls-key files on that node"
    ),
    Fault.NOT_YET_VALID: "its certificate is not valid yet: check the clocks of both machines",
    Fault.WANTS_CERTIFICATE: (
        "it requires a client certificate: specify one with ?cert=FILE&key=FILE in the URL"
    ),
    Fault.OTHER: "the TLS handshake failed: {fault}",
}


OTHER_CA_DATA: Final = (
    "reachable, but ca_data in the URL does not contain the CA that signed its certificate: the "
    "URL is damaged, outdated or for another cluster, so copy it again"
)


def client_fault(fault: TlsFault, host: str, trust: TlsFiles) -> str:
    """Return a client's error message for a TLS failure."""
    is_untrusted = fault.fault is Fault.UNKNOWN_CA or fault.verify_code in _DAMAGED_CA
    if trust.ca_data and is_untrusted and not fault.told:
        return OTHER_CA_DATA
    ca = trust.ca or os.environ.get(CA_VARIABLE, "")
    unknown = f"{ca} does not contain the CA" if ca else "this system does not trust the CA"
    text = fault_message(
        _FOR_CLIENTS, fault, told=False, host=host, unknown=unknown, variable=CA_VARIABLE
    )
    return f"reachable, but {text}"
