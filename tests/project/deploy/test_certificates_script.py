"""Tests that `deploy/certificates.sh` creates and renews strictly valid certificates."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from tests.support.certificates import require_openssl
from tests.support.cluster import ROOT

SCRIPT = ROOT / "deploy" / "certificates.sh"
NEW_KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes")


def make(folder: Path, *nodes: str, path: str = "") -> subprocess.CompletedProcess[str]:
    """Run the script in `folder`, with the directory `path` prepended to PATH."""
    require_openssl()
    return subprocess.run(
        [SCRIPT, *nodes],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        env={**os.environ, "PATH": f"{path}:{os.environ['PATH']}"},
    )


def openssl(folder: Path, *words: str) -> str:
    """Run `openssl`, assert that it succeeds and return its output."""
    done = subprocess.run(
        ["openssl", *words], cwd=folder, capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def accept(folder: Path, ca: str, *certificates: str) -> None:
    """Verify certificates in strict mode, as Python 3.13+ and urllib3 do."""
    openssl(folder, "verify", "-x509_strict", "-purpose", "sslserver", "-CAfile", ca, *certificates)


def names_in(folder: Path, certificate: str) -> set[str]:
    text = openssl(folder, "x509", "-in", certificate, "-noout", "-ext", "subjectAltName")
    return set(re.findall(r"(?:DNS|IP Address):([^,\s]+)", text)) - {"127.0.0.1", "localhost"}


def test_certificates_pass_strict_verification(tmp_path: Path) -> None:
    assert make(tmp_path, "n1,192.0.2.1", "n2,2001:db8::2,mq.example.com").returncode == 0
    accept(tmp_path, "ca.crt", "n1/tls.crt", "n2/tls.crt")
    assert names_in(tmp_path, "n1/tls.crt") == {"n1", "192.0.2.1"}
    assert names_in(tmp_path, "n2/tls.crt") == {"n2", "2001:DB8:0:0:0:0:0:2", "mq.example.com"}


@pytest.mark.slow
def test_nonconforming_ca_is_reissued_and_old_certificates_stay_valid(
    tmp_path: Path,
) -> None:
    (tmp_path / "n1").mkdir()
    subject = ("-days", "30", "-subj", "/CN=RaftMQ CA")
    openssl(tmp_path, "req", "-x509", *NEW_KEY, *subject, "-keyout", "ca.key", "-out", "ca.crt")
    signed = ("-CA", "ca.crt", "-CAkey", "ca.key", "-subj", "/CN=n1")
    signed += ("-addext", "basicConstraints=critical,CA:FALSE")
    openssl(tmp_path, "req", "-x509", *NEW_KEY, *signed, "-keyout", "old.key", "-out", "old.crt")
    with pytest.raises(AssertionError, match="key usage"):
        accept(tmp_path, "ca.crt", "old.crt")
    company = "".join(f"-----{word} CERTIFICATE-----\n" for word in ("BEGIN", "END"))
    old = (tmp_path / "ca.crt").read_text()
    (tmp_path / "ca.crt").write_text(old + company)
    (tmp_path / "ca.old").write_text(old)

    assert "ca.crt was reissued" in make(tmp_path, "n1").stdout
    new = (tmp_path / "ca.crt").read_text()
    assert new.endswith(company), "the other CAs stay"
    (tmp_path / "ca.crt").write_text(new.removesuffix(company))
    accept(tmp_path, "ca.crt", "old.crt", "n1/tls.crt")
    openssl(tmp_path, "verify", "-CAfile", "ca.old", "n1/tls.crt")  # clients with the old CA file
    assert "ca.crt was reissued" not in make(tmp_path, "n1").stdout


def test_renewal_does_not_overwrite_changed_secrets(tmp_path: Path) -> None:
    assert make(tmp_path, "n1").stdout == "created n1/\n"
    before = (tmp_path / "n1" / "tls.crt").read_bytes()
    for name in ("cluster.secret", "admin.password"):
        (tmp_path / "n1" / name).write_text("replaced since then\n")
    assert make(tmp_path, "n1", "n2").stdout == "renewed n1/tls.crt and n1/tls.key\ncreated n2/\n"
    assert (tmp_path / "n1" / "tls.crt").read_bytes() != before
    for name in ("cluster.secret", "admin.password"):
        assert (tmp_path / "n1" / name).read_text() == "replaced since then\n"
        assert (tmp_path / "n2" / name).read_bytes() == (tmp_path / name).read_bytes()


@pytest.mark.parametrize("version", ["OpenSSL 1.1.1w  11 Sep 2023", "LibreSSL 3.3.6"])
def test_unsupported_openssl_version_is_reported(version: str, tmp_path: Path) -> None:
    """Without the check, the script would fail with an unknown option error."""
    (tmp_path / "openssl").write_text(f"#!/bin/sh\necho '{version}'\n")
    (tmp_path / "openssl").chmod(0o755)
    done = make(tmp_path, "n1", path=str(tmp_path))
    assert done.returncode == 1
    assert f"requires OpenSSL 3 or newer; found: {version}" in done.stderr
    assert [path.name for path in tmp_path.iterdir()] == ["openssl"]


def test_nodes_may_be_given_in_cluster_nodes_format(tmp_path: Path) -> None:
    words = ("n1:192.0.2.1:7651,n2:mq.example.com:7651", "n3:[2001:db8::3]:7651")
    assert make(tmp_path, *words).returncode == 0
    accept(tmp_path, "ca.crt", "n1/tls.crt", "n2/tls.crt", "n3/tls.crt")
    assert names_in(tmp_path, "n1/tls.crt") == {"n1", "192.0.2.1"}
    assert names_in(tmp_path, "n2/tls.crt") == {"n2", "mq.example.com"}
    assert names_in(tmp_path, "n3/tls.crt") == {"n3", "2001:DB8:0:0:0:0:0:3"}


@pytest.mark.parametrize("word", ["n1:192.0.2.1", "https://n1", "n1 n2", "n1;n2", "*", "", "../n1"])
def test_invalid_node_name_prints_usage_and_creates_nothing(word: str, tmp_path: Path) -> None:
    done = make(tmp_path, "n0", word)
    assert done.returncode == 2
    assert "usage:" in done.stderr
    assert not list(tmp_path.iterdir())
