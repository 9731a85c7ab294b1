"""Creates a cluster's CA and issues the certificates of its nodes."""

import secrets
from base64 import urlsafe_b64encode
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from typing import Final

import msgspec

from broker.errors import ConfigError

try:
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
except ImportError as missing:
    raise ConfigError(
        "this command needs the cryptography package: install RaftMQ with its [server] extra, or "
        "run `pip install cryptography`"
    ) from missing

CA_DAYS: Final = 3650
CLOCK_SKEW: Final = timedelta(days=1)
"""Certificates are backdated, so that a machine with a slow clock accepts them."""
LOCAL_NAMES: Final = ("localhost", "127.0.0.1", "::1")


class KeyPair(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A certificate and its private key, in PEM format. A CA's key is "" if it was lost."""

    certificate: str
    key: str

    def __repr__(self) -> str:
        return "<key pair>"


def create_ca() -> KeyPair:
    """Return a new CA. Its name is unique, so that two can be trusted during a rotation."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = _name(f"RaftMQ CA {secrets.token_hex(4)}")
    start = datetime.now(UTC) - CLOCK_SKEW
    builder = _builder(name, key, start, start + timedelta(CA_DAYS), is_ca=True)
    return _encode(builder.issuer_name(name).sign(key, hashes.SHA256()), key)


def issue_certificate(ca: KeyPair, names: Iterable[str], days: int | None = None) -> KeyPair:
    """Return a node's certificate for these host names or addresses, and for `LOCAL_NAMES`.

    It expires with the CA, or after `days` if that is earlier. Raise `ConfigError` if the CA is not
    valid now.
    """
    issuer, issuer_key = load_pair(ca)
    now, end = datetime.now(UTC), issuer.not_valid_after_utc
    if not issuer.not_valid_before_utc <= now < end:
        raise ConfigError(
            f"the cluster's CA is valid from {issuer.not_valid_before_utc:%Y-%m-%d} to "
            f"{end:%Y-%m-%d}, but today is {now:%Y-%m-%d}: correct the clock, or see `raftmq "
            "manual security#change-the-ca`"
        )
    start = now - CLOCK_SKEW
    if days is not None:
        end = min(end, start + timedelta(days, seconds=-1))  # both ends count as valid
    key = ec.generate_private_key(ec.SECP256R1())
    uses = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    hosts = map(_host, dict.fromkeys([*names, *LOCAL_NAMES]))
    builder = (
        _builder(_name("RaftMQ node"), key, start, end, is_ca=False)
        .issuer_name(issuer.subject)
        .add_extension(x509.SubjectAlternativeName(hosts), critical=False)
        .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key()),
            critical=False,
        )
    )
    return _encode(builder.sign(issuer_key, hashes.SHA256()), key)


def certificate_fault(pem: bytes, cas: Iterable[KeyPair], names: Iterable[str]) -> str:
    """Return why a certificate that `issue_certificate` made needs renewal, or ""."""
    certificate = x509.load_pem_x509_certificate(pem)
    if all(certificate.issuer != load_certificate(ca).subject for ca in cas):
        return "its CA is no longer in the cluster file"
    if certificate.not_valid_after_utc < datetime.now(UTC):
        return "it has expired"
    covered = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return next((f"it is not valid for {name}" for name in names if _host(name) not in covered), "")


def encode_ca_data(cas: Iterable[KeyPair]) -> str:
    """Return the value of the URL option `ca_data`."""
    der = b"".join(load_certificate(ca).public_bytes(serialization.Encoding.DER) for ca in cas)
    return urlsafe_b64encode(der).decode().rstrip("=")


def without_keys(pem: str) -> list[KeyPair]:
    """Return the CAs in a file of certificates. Raise `ValueError` if it is invalid."""
    found = x509.load_pem_x509_certificates(pem.encode())
    return [KeyPair(each.public_bytes(serialization.Encoding.PEM).decode(), "") for each in found]


def ca_name(ca: KeyPair) -> str:
    """Return the common name of a CA from `create_ca`."""
    return str(load_certificate(ca).subject.get_attributes_for_oid(NameOID.COMMON_NAME)[0].value)


def load_certificate(pair: KeyPair) -> x509.Certificate:
    """Parse a certificate, and check it against its key if it has one. Raise `ValueError`."""
    if pair.key:
        return load_pair(pair)[0]
    try:
        return x509.load_pem_x509_certificate(pair.certificate.encode())
    except ValueError as error:
        raise ValueError("a certificate cannot be read") from error


def load_pair(pair: KeyPair) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    """Parse a key pair. Raise `ValueError` if it is invalid."""
    try:
        certificate = x509.load_pem_x509_certificate(pair.certificate.encode())
        key = serialization.load_pem_private_key(pair.key.encode(), None)
    except (ValueError, TypeError) as error:
        raise ValueError("a certificate or key cannot be read") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ValueError("a key is not an elliptic-curve key")
    if certificate.public_key() != key.public_key():
        raise ValueError("a key does not match its certificate")
    return certificate, key


def _builder(
    name: x509.Name, key: ec.EllipticCurvePrivateKey, start: datetime, end: datetime, *, is_ca: bool
) -> x509.CertificateBuilder:
    """Start a certificate with the extensions that the strict checks of Python 3.13 require."""
    usage = x509.KeyUsage(
        digital_signature=not is_ca,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(start)
        .not_valid_after(end)
        .add_extension(x509.BasicConstraints(is_ca, 0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _host(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(name))
    except ValueError:
        return x509.DNSName(name)


def _encode(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> KeyPair:
    pem = serialization.Encoding.PEM
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return KeyPair(certificate.public_bytes(pem).decode(), secret.decode())
