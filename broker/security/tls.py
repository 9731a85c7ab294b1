"""TLS for clients and nodes, without a socket: bytes go in, and bytes come out.

    what has come  --`open`-->  what was said; what is to be sent back is in `take`
    what to say    --`seal`-->  what to send; before the handshake has ended it is kept

A handshake that fails is a `TlsFault`. Each side has its own sentence for each kind of `Fault`.
"""

from __future__ import annotations

import contextlib
import os
import ssl
from collections.abc import Callable, Iterable, Mapping
from enum import Enum, auto
from typing import Final, NamedTuple

from broker.errors import ConfigError
from broker.security.certificate_files import (
    CERTIFICATE,
    KEY,
    PemFault,
    blocks_in,
    check_file,
    is_clean,
    load_chain,
)
from broker.system.text_files import expanded

HANDSHAKE: Final = 0x16
"""The first byte of a TLS connection. That of ZeroMQ is 0xFF, and that of HTTP a letter."""
ALERT: Final = 0x15
CURVE: Final = "prime256v1"
"""Everybody speaks it, and FIPS allows it. With OpenSSL's default groups a handshake takes a node
six times as long."""
OPENED_BYTES: Final = 256 << 10
PIECE_BYTES: Final = 64 << 10
"""OpenSSL gets no more at a time. For as long as a connection lasts, it keeps the memory for the
most that it has ever had."""
CA_VARIABLE: Final = "RAFTMQ_CA"
FILE_BYTES_MAX: Final = 4 << 20
"""More is not read of a file with certificates. That of all CAs of a system has 0.2 MB."""

_opened = memoryview(bytearray(OPENED_BYTES))
"""For `read`, which without a buffer takes four times as long. It is emptied before the next read
in the same thread, so a node's loop uses it alone; clients, which have threads, bring their own."""


class Fault(Enum):
    """What can be wrong with a handshake."""

    CLEAR_TEXT = auto()  #: the other side speaks no TLS
    UNKNOWN_CA = auto()
    WRONG_NAME = auto()
    EXPIRED = auto()
    NOT_YET_VALID = auto()
    WANTS_CERTIFICATE = auto()  #: the other side wants to see one of ours
    REFUSED = auto()  #: the other side does not accept ours, and keeps the reason to itself
    OTHER = auto()


class TlsFault(Exception):
    """A handshake failed, or what came is no TLS."""

    def __init__(self, fault: Fault, text: str, *, told: bool = False) -> None:
        """told: the other side has found the fault, with what this side has shown."""
        super().__init__(text)
        self.fault, self.told = fault, told


_FOUND: Final = {
    **dict.fromkeys((2, 18, 19, 20, 21, 27), Fault.UNKNOWN_CA),
    **dict.fromkeys((62, 64), Fault.WRONG_NAME),
    9: Fault.NOT_YET_VALID,
    10: Fault.EXPIRED,
}
"""Codes of OpenSSL for a certificate that was refused here (X509_V_ERR_...)."""

_TOLD: Final = {
    "UNKNOWN_CA": Fault.UNKNOWN_CA,
    "BAD_CERTIFICATE": Fault.REFUSED,
    "CERTIFICATE_EXPIRED": Fault.EXPIRED,
    "CERTIFICATE_REQUIRED": Fault.WANTS_CERTIFICATE,
}
"""Ends of the names of alerts."""

_NO_TLS: Final = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG")
"""What OpenSSL says, by its version, of an answer in clear text."""


def fault_of(error: ssl.SSLError) -> TlsFault:
    """What an error of the `ssl` module means."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return TlsFault(_FOUND.get(error.verify_code, Fault.OTHER), error.verify_message)
    reason = error.reason or str(error)
    if reason in _NO_TLS:
        return TlsFault(Fault.CLEAR_TEXT, "no TLS is spoken there")
    if "_ALERT_" in reason:
        alert = reason.partition("_ALERT_")[2]
        return TlsFault(_TOLD.get(alert, Fault.OTHER), _words(alert), told=True)
    return TlsFault(Fault.OTHER, _words(reason))


def _words(name: str) -> str:
    return name.replace("_", " ").lower()


class Tls:
    """One side of a TLS connection."""

    __slots__ = ("_begun", "_buffer", "_early", "_incoming", "_object", "_outgoing", "ready")

    def __init__(
        self, context: ssl.SSLContext, host: str | None = None, buffer: memoryview = _opened
    ) -> None:
        """host: whose certificate the other side must show; None: this is the side that accepts."""
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._object = context.wrap_bio(
            self._incoming, self._outgoing, server_side=host is None, server_hostname=host
        )
        self._buffer = buffer
        self._begun = host is None  #: the other side is known to speak TLS
        self._early: list[bytes] = []  #: said before the handshake has ended
        self.ready = False  #: the handshake has ended
        if host is not None:
            self._shake()

    def open(self, data: bytes) -> bytes:
        """What was said in these bytes. Raise `TlsFault`; `take` has what the other side is to know
        of it."""
        if not self._begun:
            if data[0] not in (HANDSHAKE, ALERT):
                raise TlsFault(Fault.CLEAR_TEXT, "no TLS is spoken there")
            self._begun = True
        if len(data) > PIECE_BYTES:
            pieces = range(0, len(data), PIECE_BYTES)
            return b"".join([self.open(data[at : at + PIECE_BYTES]) for at in pieces])
        incoming, tls, buffer = self._incoming, self._object, self._buffer
        incoming.write(data)
        if not self.ready and not self._shake():
            return b""
        at, whole = 0, b""
        # OpenSSL takes all that has come, also of a record that is not complete.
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
                # The other side has ended TLS. OpenSSL leaves whatever comes after that.
                incoming.read()
                break
            at += int(count)
        said = bytes(buffer[:at])
        return whole + said if whole else said

    def seal(self, *data: bytes) -> bytes:
        """What to send in order to say this; nothing before the handshake has ended."""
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

    def take(self) -> bytes:
        """What is to be sent besides what is said: the handshake, mostly."""
        return self._outgoing.read() if self._outgoing.pending else b""

    def peer_certificate(self) -> dict[str, object]:
        """What the other side has shown, if it was checked."""
        return self._object.getpeercert() or {}  # type: ignore[return-value]

    def _shake(self) -> bool:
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


# --- Contexts: which certificates to show, and which to believe ---


class Trust(NamedTuple):
    """What one side shows and believes: files, each "" for none."""

    ca: str = ""  #: PEM file or directory of the CAs that are believed; "": those of the system
    cert: str = ""  #: own certificate with its chain
    key: str = ""  #: its key; "": it is in the file of the certificate


def client_context(trust: Trust, names: Trust) -> ssl.SSLContext:
    """A context for who connects. Raise `ConfigError` when a file cannot be used.

    names: how the setting of each file is called.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    _set_up(context)
    # The file of a company often has the CA that signs, and not the root above it.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if os.path.isdir(trust.ca):
        context.load_verify_locations(capath=trust.ca)
    elif trust.ca:
        _believe(context, trust.ca, names.ca)
    else:
        context.load_default_certs()
    if trust.cert:
        show(context, trust, names)
    return context


def _believe(context: ssl.SSLContext, path: str, name: str) -> None:
    """Believe the CAs in a file."""
    data = _read(path, name)
    certificates = blocks_in(data).certificates
    if certificates:
        _check(path, name, data, CERTIFICATE)  # one of several may be cut off
    try:
        if certificates:
            context.load_verify_locations(cadata="".join(certificates))
        else:
            context.load_verify_locations(path)
    except (OSError, ValueError) as error:
        _check(path, name, data, CERTIFICATE)
        raise ConfigError(f"{name} {path} has a damaged certificate: copy it again") from error


def server_context(trust: Trust, names: Trust) -> ssl.SSLContext:
    """A context for who accepts. Raise `ConfigError` when a file cannot be used."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    _set_up(context)
    context.num_tickets = 0  # nobody resumes
    show(context, trust, names)
    return context


def _set_up(context: ssl.SSLContext) -> None:
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_ecdh_curve(CURVE)
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_COMPRESSION


def show(context: ssl.SSLContext, trust: Trust, names: Trust) -> None:
    """Have a context show this certificate. Raise `ConfigError` when a file cannot be used."""
    cert = _read(trust.cert, names.cert)
    key = _read(trust.key, names.key) if trust.key else cert
    if is_clean(cert) and is_clean(key):
        with contextlib.suppress(OSError, ValueError):
            # Without a password OpenSSL would ask for one at the terminal.
            context.load_cert_chain(trust.cert, trust.key or None, password=lambda: "")
            return
    _check(trust.cert, names.cert, cert, CERTIFICATE)
    if not trust.key and not blocks_in(key).keys:
        raise ConfigError(f"{names.cert} {trust.cert} has no key beside it: set {names.key}")
    _check(trust.key or trust.cert, names.key, key, KEY)
    try:
        is_shown = load_chain(context, blocks_in(cert).certificates, blocks_in(key).keys[0])
    except (OSError, ValueError) as error:
        reason = getattr(error, "reason", None) or ""
        why = _WEAK.get(reason, f"it or its key is damaged: copy both again ({_words(reason)})")
        raise ConfigError(f"{names.cert} {trust.cert}: {why}") from error
    if not is_shown:
        raise ConfigError(f"{names.key} {trust.key or trust.cert} is not the key of {trust.cert}")


_WEAK: Final = {
    "EE_KEY_TOO_SMALL": "its key is too short to be safe: RSA needs 2048 bits or more",
    "CA_KEY_TOO_SMALL": "the key of its CA is too short to be safe: RSA needs 2048 bits or more",
    "CA_MD_TOO_WEAK": "it is signed with SHA-1 or MD5, which is not safe: have it issued again",
}
"""What OpenSSL refuses whatever the file is like."""


def _read(path: str, name: str) -> bytes:
    try:
        with open(path, "rb") as file:
            return file.read(FILE_BYTES_MAX)
    except OSError as error:
        why = error.strerror or error
        raise ConfigError(f"{name} {path}: it cannot be read ({why})") from error


def _check(path: str, name: str, data: bytes, wanted: str) -> None:
    try:
        check_file(path, data, wanted)
    except PemFault as fault:
        raise ConfigError(f"{name} {path} {fault}") from fault


# --- What clients believe ---


NAMES_IN_URL: Final = Trust("URL option ca:", "URL option cert:", "URL option key:")
_contexts: dict[Trust, tuple[object, ssl.SSLContext]] = {}


def context_for(trust: Trust) -> ssl.SSLContext:
    """The context of all clients of this process that say the same. Files that were replaced are
    read again. Raise `ConfigError` when one cannot be used, unless it could before."""
    names = NAMES_IN_URL
    if not trust.ca and os.environ.get(CA_VARIABLE):
        trust, names = trust._replace(ca=os.environ[CA_VARIABLE]), names._replace(ca=CA_VARIABLE)
    trust = Trust(*map(expanded, trust))
    state = state_of(trust)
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


def state_of(paths: Iterable[str]) -> object:
    """Differs after one of these files was replaced. "" is none."""
    found: list[object] = []
    for path in filter(None, paths):
        with contextlib.suppress(OSError):
            status = os.stat(path)
            found.append((path, status.st_ino, status.st_size, status.st_mtime_ns))
    return found


class WatchedFiles:
    """Files that may be replaced while a process uses them. "" is none."""

    def __init__(self, *paths: str) -> None:
        self._paths = paths
        self._state = self._failed = self._told = state_of(paths)

    def look(
        self,
        load: Callable[[], None],
        complain: Callable[[ConfigError], None],
        *,
        at_once: bool = False,
    ) -> bool:
        """Call `load` if a file was replaced. Return whether the new files are in use now.

        Files that cannot be used get time until the next look: they may be written just now, or
        one after the other. `complain` is called then, once; at_once: already now. They are tried
        again at each look, because their owner may change, or their time come.
        """
        state = state_of(self._paths)
        if state == self._state:
            return False
        try:
            load()
        except ConfigError as error:
            if at_once or (state == self._failed and state != self._told):
                self._told = state
                complain(error)
            self._failed = state
            return False
        self._state = state
        return True


def expected_name(host: str) -> str:
    """The name or address that must be in the certificate of this host."""
    return host.partition("%")[0].rstrip(".")


def sentence(texts: Mapping[Fault, str], fault: TlsFault, *, told: bool, **names: str) -> str:
    """Return what is wrong and what to do: the text for this fault, or else the one for `OTHER`.

    told: whether the texts are about faults that the other side has found, or those found here.
    """
    is_known = fault.told == told or fault.fault in (Fault.CLEAR_TEXT, Fault.WANTS_CERTIFICATE)
    text = texts.get(fault.fault) if is_known else None
    return (text or texts[Fault.OTHER]).format(fault=fault, **names)


_FOR_CLIENTS: Final = {
    Fault.CLEAR_TEXT: "speaks no TLS: give that node a certificate (--tls-cert, --tls-key), or "
    "write raftmq:// to go on without encryption",
    Fault.UNKNOWN_CA: "{unknown} that signed its certificate: name the CA's file with ?ca=FILE in "
    "the URL, or in {variable}",
    Fault.WRONG_NAME: "its certificate is not valid for {host}: use a name that it is valid for, "
    "or have {host} added to it",
    Fault.EXPIRED: "its certificate has expired: replace the files of --tls-cert and --tls-key "
    "there",
    Fault.NOT_YET_VALID: "its certificate is not valid yet: compare the clocks of both machines",
    Fault.WANTS_CERTIFICATE: "wants a certificate of this program: name its files with "
    "?cert=FILE&key=FILE in the URL",
    Fault.OTHER: "TLS fails: {fault}",
}


def client_fault(fault: TlsFault, host: str, *, ca: str = "") -> str:
    """Return what a client finds wrong with a node's TLS, and what to do. ca: what the client
    trusts."""
    ca = ca or os.environ.get(CA_VARIABLE, "")
    unknown = f"{ca} has not the CA" if ca else "this system does not know the CA"
    text = sentence(
        _FOR_CLIENTS, fault, told=False, host=host, unknown=unknown, variable=CA_VARIABLE
    )
    return f"reachable, but {text}"
