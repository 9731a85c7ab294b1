"""Tests that common certificate and key formats are accepted or get a helpful error."""

import os
import ssl
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from broker.cli.settings.node_options import make_config
from broker.errors import ConfigError
from broker.security import certificate_files
from broker.security.credentials import read_password
from broker.security.tls import Tls, TlsFault, TlsFiles, client_context, context_for, server_context
from tests.support.certificates import Authority

NAMES = TlsFiles("--tls-ca", "--tls-cert", "--tls-key")
Change = Callable[[bytes], bytes]


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("tls") / "root")


@pytest.fixture(scope="module")
def issuing(root: Authority) -> Authority:
    """Return an intermediate CA signed by the root, as is typical in companies."""
    return Authority(root.folder.parent / "issuing", root)


@pytest.fixture(scope="module")
def trust(issuing: Authority) -> TlsFiles:
    return issuing.issue("n1", "127.0.0.1")


@pytest.fixture
def copy(tmp_path: Path) -> Callable[..., str]:
    def write(name: str, *contents: str | bytes) -> str:
        """Concatenate `contents` into a new file and return its path.

        A string item is the path of a file whose content is included.
        """
        parts = [Path(each).read_bytes() if isinstance(each, str) else each for each in contents]
        (tmp_path / name).write_bytes(b"".join(parts))
        return str(tmp_path / name)

    return write


def verify_handshake(trust: TlsFiles, ca: str) -> None:
    """Perform an in-memory handshake; raise `TlsFault` if the client distrusts the server."""
    accepts = Tls(server_context(trust, NAMES))
    connects = Tls(client_context(TlsFiles(ca), NAMES), "127.0.0.1")
    while not accepts.ready:
        accepts.decrypt(connects.pending_output())
        if answer := accepts.pending_output():
            connects.decrypt(answer)


def openssl(*words: str) -> bytes:
    return subprocess.run(["openssl", *words], check=True, capture_output=True, timeout=30).stdout


def to_der(data: bytes) -> bytes:
    return ssl.PEM_cert_to_DER_cert(data.decode()[data.index(b"-----BEGIN") :])


def _damaged(path: str) -> bytes:
    """Return the file's content with one line removed from the middle."""
    lines = Path(path).read_bytes().splitlines(keepends=True)
    return b"".join(lines[:3] + lines[4:])


FORMS: dict[str, Change] = {
    "as it is": bytes,
    "with CRLF": lambda data: data.replace(b"\n", b"\r\n"),
    "with a byte order mark": lambda data: b"\xef\xbb\xbf" + data,
    "indented, with blanks at the ends": lambda data: data.replace(b"\n", b"  \n  "),
    "after a name in Windows-1252": lambda data: "subject=CN = Zürich\n".encode("cp1252") + data,
}


@pytest.mark.parametrize("form", FORMS)
def test_pem_files_accept_what_editors_add(
    form: str, root: Authority, issuing: Authority, trust: TlsFiles, copy: Callable[..., str]
) -> None:
    change = FORMS[form]
    cert = copy("cert", change(Path(trust.cert).read_bytes() + Path(issuing.ca).read_bytes()))
    key = copy("key", change(Path(trust.key).read_bytes()))
    ca = copy("ca", change(Path(root.ca).read_bytes()))
    verify_handshake(TlsFiles("", cert, key), ca)


def test_pem_file_in_utf_16_is_rejected(root: Authority, copy: Callable[..., str]) -> None:
    ca = copy("ca", Path(root.ca).read_text().encode("utf-16"))
    with pytest.raises(ConfigError, match="save the file as UTF-8"):
        context_for(TlsFiles(ca))


def test_tilde_in_file_paths_is_expanded(
    trust: TlsFiles, copy: Callable[..., str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """No shell expands a path that comes from a URL, a .env file or a setting."""
    copy("ca.crt", trust.ca)
    copy("password", b"secret")
    monkeypatch.setenv("HOME", str(Path(copy("x", b"")).parent))
    assert context_for(TlsFiles("~/ca.crt")).get_ca_certs()
    assert read_password("~/password", "") == b"secret"
    config = make_config({"tls_cert": trust.cert, "tls_ca": "~/ca.crt"})
    assert config.tls_ca == os.path.expanduser("~/ca.crt")


def test_der_certificates_are_accepted(
    trust: TlsFiles, issuing: Authority, copy: Callable[..., str]
) -> None:
    cert, ca = (
        copy(str(number), to_der(Path(path).read_bytes()))
        for number, path in enumerate((trust.cert, issuing.ca))
    )
    verify_handshake(TlsFiles("", cert, trust.key), ca)


def test_certificate_chain_may_be_in_any_order(
    root: Authority, issuing: Authority, trust: TlsFiles, copy: Callable[..., str]
) -> None:
    for files in (
        (root.ca, issuing.ca, trust.cert),
        (issuing.ca, trust.cert),
        (trust.key, issuing.ca, trust.cert),
    ):
        cert = copy("bundle", *files)
        verify_handshake(TlsFiles("", cert, "" if trust.key in files else trust.key), root.ca)


def test_pem_blocks_may_be_concatenated_without_newline(
    root: Authority, issuing: Authority, trust: TlsFiles, copy: Callable[..., str]
) -> None:
    one, other = (Path(path).read_bytes().strip() for path in (trust.cert, issuing.ca))
    own = Path(Authority(root.folder.parent / "own").ca).read_bytes().strip()
    for mark in (b"", b"\r\n\xef\xbb\xbf", b"\n  "):
        cert = copy("cert", one, mark, other)
        verify_handshake(TlsFiles("", cert, trust.key), copy("ca", own, mark, root.ca))
    with pytest.raises(TlsFault):
        verify_handshake(TlsFiles("", cert, trust.key), copy("ca", own))


def test_intermediate_ca_is_sufficient_as_trust_anchor(trust: TlsFiles, issuing: Authority) -> None:
    """Some certificate issuers do not provide their root certificate."""
    verify_handshake(trust, issuing.ca)


def test_temporary_files_are_removed_without_memfd(
    trust: TlsFiles,
    issuing: Authority,
    tmp_path: Path,
    copy: Callable[..., str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cert = copy("bundle", issuing.ca, trust.cert)
    (tmp_path / "tmp").mkdir()
    monkeypatch.setattr(certificate_files.tempfile, "tempdir", str(tmp_path / "tmp"))
    monkeypatch.delattr(certificate_files.os, "memfd_create", raising=False)
    verify_handshake(trust._replace(cert=cert), issuing.ca)
    assert not list((tmp_path / "tmp").iterdir())


def test_unusable_certificate_file_error_suggests_fix(
    trust: TlsFiles, issuing: Authority, copy: Callable[..., str]
) -> None:
    both = ("-in", trust.cert, "-inkey", trust.key)
    store = copy("store.p12", openssl("pkcs12", "-export", *both, "-passout", "pass:x"))
    locked = copy("locked.key", openssl("pkcs8", "-topk8", "-in", trust.key, "-passout", "pass:x"))
    der = copy("der.key", openssl("pkey", "-in", trust.key, "-outform", "DER"))
    seven = copy("all.p7b", openssl("crl2pkcs7", "-nocrl", "-certfile", trust.cert))
    request = copy("n1.csr", str(Path(trust.cert).with_suffix(".csr")))
    cut = copy("cut.crt", Path(trust.cert).read_bytes()[:300])
    empty = copy("empty.crt", b"\n")
    other = issuing.issue("other", "127.0.0.1")
    short, damaged = copy("short.pem"), copy("damaged.crt", _damaged(trust.cert))
    words = ("req", "-x509", "-newkey", "rsa:1024", "-nodes", "-subj", "/CN=n1")
    openssl(*words, "-keyout", f"{short}.key", "-out", short)
    for wrong, told in (
        (
            TlsFiles("", store, trust.key),
            f"--tls-cert {store} .*`openssl pkcs12 -in {store} -nokeys",
        ),
        (
            TlsFiles("", trust.cert, store),
            f"--tls-key {store} .*`openssl pkcs12 .* -nocerts -nodes",
        ),
        (
            TlsFiles("", trust.cert, locked),
            f"--tls-key {locked} is password-protected.*`openssl pkey -in",
        ),
        (TlsFiles("", trust.cert, der), f"--tls-key {der} .*`openssl pkey -inform DER"),
        (TlsFiles("", seven, trust.key), f"--tls-cert {seven} .*`openssl pkcs7 .*-print_certs"),
        (
            TlsFiles("", request, trust.key),
            f"--tls-cert {request} contains a certificate signing request",
        ),
        (TlsFiles("", cut, trust.key), f"--tls-cert {cut} is truncated"),
        (
            TlsFiles("", short, f"{short}.key"),
            f"--tls-cert {short}: its key is too short to be secure",
        ),
        (
            TlsFiles("", damaged, trust.key),
            f"--tls-cert {damaged}: the certificate or its key is corrupt",
        ),
        (TlsFiles("", empty, trust.key), f"--tls-cert {empty} is empty"),
        (
            TlsFiles("", trust.key, trust.cert),
            "--tls-cert .* contains a private key but no certificate",
        ),
        (TlsFiles("", trust.cert), "--tls-cert .* contains no private key: set --tls-key"),
        (
            TlsFiles("", trust.cert, other.key),
            f"--tls-key {other.key} does not match the certificate {trust.cert}",
        ),
    ):
        with pytest.raises(ConfigError, match=told):
            server_context(wrong, NAMES)
    for wrong_ca in (cut, copy("ca", issuing.ca, cut)):
        with pytest.raises(ConfigError, match=f"--tls-ca {wrong_ca} is truncated"):
            client_context(TlsFiles(wrong_ca), NAMES)
