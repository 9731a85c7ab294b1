"""Creates test certificates with `openssl`, as described in docs/operations/security.md.

authority = Authority(folder)
authority.issue("n1", "127.0.0.1", "localhost") --> Trust(ca, cert, key)
"""

import shutil
import ssl
import subprocess
from base64 import urlsafe_b64encode
from ipaddress import ip_address
from pathlib import Path

import pytest

from broker.security.tls import TlsFiles

_NEW_KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes")


def require_openssl() -> None:
    """Skip the test if the program is missing, because `make test` needs only Python and make."""
    if not shutil.which("openssl"):
        pytest.skip("needs openssl")


class Authority:
    """A certificate authority that keeps its files in a new directory."""

    def __init__(
        self,
        folder: Path,
        root: Authority | None = None,
        *,
        names_usage: bool = True,
        days: int = 3650,
        renews: Authority | None = None,
    ) -> None:
        """Create the CA's key and certificate.

        Args:
            root: The CA that signs this CA's certificate. By default it is self-signed.
            names_usage: Whether to add the keyUsage extension, which strict clients require.
            renews: A CA whose name and key this one keeps.
        """
        require_openssl()
        folder.mkdir(parents=True)
        self.folder = folder
        self.ca = str(folder / "ca.crt")
        self._key = str(folder / "ca.key")
        name = f"Test CA of {(renews or self).folder.name}" if root else "Test CA"
        key = ("-key", renews._key, "-nodes") if renews else _NEW_KEY
        self._run(
            *("req", "-x509", *key, "-subj", f"/CN={name}", "-days", str(days)),
            *("-addext", "basicConstraints=critical,CA:TRUE"),
            *(("-addext", "keyUsage=critical,keyCertSign,cRLSign") if names_usage else ()),
            *(("-CA", root.ca, "-CAkey", root._key) if root else ()),
            *("-keyout", self._key, "-out", self.ca),
        )

    def issue(self, name: str, *hosts: str, days: int = 30) -> TlsFiles:
        """Issue a certificate for these hosts. With negative `days` it is already expired."""
        request, cert, key = (str(self.folder / f"{name}.{end}") for end in ("csr", "crt", "key"))
        names = ",".join(f"{'IP' if _is_address(host) else 'DNS'}:{host}" for host in hosts)
        self._run(
            *("req", *_NEW_KEY, "-subj", f"/CN={name}", "-addext", f"subjectAltName={names}"),
            *("-keyout", key, "-out", request),
        )
        self._run(
            *("x509", "-req", "-in", request, "-CA", self.ca, "-CAkey", self._key),
            *("-copy_extensions", "copy", "-days", str(days), "-out", cert),
        )
        return TlsFiles(self.ca, cert, key)

    @staticmethod
    def _run(*words: str) -> None:
        subprocess.run(["openssl", *words], check=True, capture_output=True, timeout=30)


def _is_address(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def settings_of(trust: TlsFiles) -> dict[str, str]:
    """Return the environment variables that make a node use this certificate."""
    return {
        "RAFTMQ_TLS_CERT": trust.cert,
        "RAFTMQ_TLS_KEY": trust.key,
        "RAFTMQ_TLS_CA": trust.ca,
    }


PASSWORD = "password-of-admin"


def secured_by(trust: TlsFiles) -> dict[str, str]:
    """Return the settings for a cluster with TLS, security on and admin `PASSWORD`."""
    return {
        **settings_of(trust),
        "RAFTMQ_CLUSTER_SECRET": "a-secret-of-the-nodes",
        "RAFTMQ_ADMIN_PASSWORD": PASSWORD,
    }


def ca_data_of(*paths: str) -> str:
    """Return the URL option `ca_data` for PEM files with one certificate each."""
    data = b"".join(ssl.PEM_cert_to_DER_cert(Path(path).read_text()) for path in paths)
    return urlsafe_b64encode(data).decode().rstrip("=")
