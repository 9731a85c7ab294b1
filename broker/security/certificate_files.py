"""Parses certificate and key files in the formats that users commonly have.

    PEM, in any text encoding, indentation or order    accepted
    DER certificates                                   accepted
    PKCS 12, PKCS 7, encrypted keys, DER keys          `PemFault` with a conversion command

OpenSSL itself accepts only ASCII PEM, with the leaf certificate first.
"""

import os
import re
import ssl
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from shlex import quote
from typing import Final, NamedTuple

CERTIFICATE: Final = "certificate"
KEY: Final = "private key"
CERTIFICATES_MAX: Final = 20
"""Maximum chain length. A longer chain is a mistake, such as the system's CA bundle."""

_BLOCK: Final = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----(.*?)-----END \1-----", re.DOTALL)
_LINE_OF_BEGIN: Final = re.compile(rb"^-----BEGIN ", re.MULTILINE)
_BEGIN: Final = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----")
_CERTIFICATES: Final = ("CERTIFICATE", "X509 CERTIFICATE")


class PemFault(Exception):
    """A certificate or key file is unusable. The caller prefixes the message with its path."""


class PemBlocks(NamedTuple):
    """The certificates and keys in a file, each as a PEM string."""

    certificates: list[str]
    keys: list[str]


def blocks_in(data: bytes) -> PemBlocks:
    """Return the certificates and keys in a file."""
    if _der_kind(data) == CERTIFICATE:
        return PemBlocks([ssl.DER_cert_to_PEM_cert(data)], [])
    found = PemBlocks([], [])
    for match in _BLOCK.finditer(_text(data)):
        lines = (line.strip() for line in match[0].splitlines())
        block = "\n".join(lines) + "\n"
        if match[1] in _CERTIFICATES:
            found.certificates.append(block)
        elif match[1].endswith("PRIVATE KEY"):
            found.keys.append(block)
    return found


def is_clean(data: bytes) -> bool:
    """Return whether OpenSSL would find every PEM block in the file.

    It silently skips indented blocks, such as those copied from YAML.
    """
    return len(_LINE_OF_BEGIN.findall(data)) == data.count(b"-----BEGIN ")


def load_chain(context: ssl.SSLContext, certificates: list[str], key: str) -> bool:
    """Load a key and its matching certificate, using the other certificates as the chain.

    Return whether a certificate matches the key. Raise `ssl.SSLError` if they are unusable.
    """
    if len(certificates) > CERTIFICATES_MAX:
        return False
    for number, own in enumerate(certificates):
        others = certificates[:number] + certificates[number + 1 :]
        if number == len(others):
            others.reverse()  # the file starts with the root certificate
        with _temporary_file("".join((key, own, *others))) as path:
            try:
                context.load_cert_chain(path, password=lambda: "")
            except ssl.SSLError as error:
                if error.reason != "KEY_VALUES_MISMATCH":
                    raise
            else:
                return True
    return False


@contextmanager
def _temporary_file(text: str) -> Iterator[str]:
    """Write `text` to a private temporary file and yield its path.

    The `ssl` module loads certificate chains only from files. On Linux, the file stays in memory.
    """
    path = ""
    if hasattr(os, "memfd_create") and os.path.isdir("/proc/self/fd"):
        descriptor = os.memfd_create("certificate")
        name = f"/proc/self/fd/{descriptor}"
    else:
        descriptor, path = tempfile.mkstemp()
        name = path
    try:
        with open(descriptor, "w", closefd=False) as file:
            file.write(text)
        yield name
    finally:
        os.close(descriptor)
        if path:
            os.unlink(path)


def check_file(path: str, data: bytes, wanted: str) -> None:
    """Raise `PemFault` unless the file contains a certificate or a key, as `wanted` specifies."""
    if not data.strip():
        raise PemFault("is empty")
    text, found = _text(data), blocks_in(data)
    begun = _BEGIN.findall(text)
    if len(begun) > len(_BLOCK.findall(text)):
        raise PemFault(f"is truncated: the line -----END {begun[-1]}----- is missing")
    has = found.certificates if wanted == CERTIFICATE else found.keys
    if wanted == KEY and has and "ENCRYPTED" in has[0]:
        raise PemFault(
            "is password-protected, which is not supported: decrypt it with `openssl pkey -in "
            f"{quote(path)} -out NEW-FILE`"
        )
    if has:
        return
    for kind in (_der_kind(data), *begun):
        if command := _COMMANDS.get((wanted, kind)):
            command = command.format(path=quote(path))
            raise PemFault(f"is not in PEM format: convert it with `{command}`")
        if kind.endswith("CERTIFICATE REQUEST"):
            raise PemFault(
                "contains a certificate signing request: use the certificate that the CA issued"
            )
    if found.certificates or found.keys:
        other = CERTIFICATE if found.certificates else KEY
        raise PemFault(f"contains a {other} but no {wanted}: check that it is the right file")
    if b"\0" in data and not _der_kind(data):
        raise PemFault("is not UTF-8 text: save the file as UTF-8")
    raise PemFault(f"contains no {wanted} in PEM format")


_PKCS_12: Final = "PKCS 12"
_COMMANDS: Final = {
    (CERTIFICATE, _PKCS_12): "openssl pkcs12 -in {path} -nokeys -out NEW-FILE",
    (KEY, _PKCS_12): "openssl pkcs12 -in {path} -nocerts -nodes -out NEW-FILE",
    (KEY, KEY): "openssl pkey -inform DER -in {path} -out NEW-FILE",
    (CERTIFICATE, "PKCS 7"): "openssl pkcs7 -inform DER -in {path} -print_certs -out NEW-FILE",
    (CERTIFICATE, "PKCS7"): "openssl pkcs7 -in {path} -print_certs -out NEW-FILE",
    (KEY, "OPENSSH PRIVATE KEY"): "ssh-keygen -p -N '' -m PEM -f {path}",
}
"""Shell commands that convert a file to PEM, keyed by (expected content, actual format)."""


def _text(data: bytes) -> str:
    """Decode leniently, because OpenSSL also ignores the text outside the PEM blocks."""
    return data.decode("utf-8-sig", "replace")


def _der_kind(data: bytes) -> str:
    """Return the kind of data in a DER file, such as `KEY`, or "" if the file is not DER."""
    if data[:1] != b"\x30" or len(data) < 20:
        return ""
    inner = data[2 + (data[1] & 0x7F if data[1] & 0x80 else 0) :]
    if inner.startswith(b"\x02\x01\x03"):
        return _PKCS_12
    if inner.startswith((b"\x02\x01\x00", b"\x02\x01\x01")):
        return KEY
    if inner.startswith(b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x07"):
        return "PKCS 7"
    if inner[:1] != b"\x30":
        return ""
    first = inner[2 + (inner[1] & 0x7F if inner[1] & 0x80 else 0) :]
    return KEY if first[:1] == b"\x06" else CERTIFICATE  # an encrypted key starts with an OID
