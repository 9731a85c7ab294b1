"""Tests of the earliest expiry in a node's certificate chain."""

import shutil
import signal
import subprocess
import time
from pathlib import Path

import pytest

from broker.health import run_health_checks
from broker.security.tls import client_context, server_context
from broker.server.net.certificate_chain import find_first_expiry
from tests.support.certificates import Authority, settings_of
from tests.support.cluster import ROOT, Cluster, eventually

HOST = "127.0.0.1"
LEAF, CA, MIDDLE = (30, ""), (5, "CA 'Test CA'"), (5, "intermediate CA 'Test CA of middle'")


def join(target, *files):
    Path(target).write_text("".join(Path(each).read_text() for each in files))
    return str(target)


def first_expiry(issuer, trusted, sent=()):
    files = issuer.issue("n1", HOST)
    join(files.cert, files.cert, *(each.ca for each in sent))
    files = files._replace(ca=join(issuer.folder / "bundle", *(each.ca for each in trusted)))
    found = find_first_expiry(server_context(files, files), client_context(files, files), HOST)
    return round((found.unix_s - time.time()) / 86_400), found.authority


@pytest.mark.parametrize(
    ("root_days", "middle_days", "expected"), [(90, 60, LEAF), (5, 60, CA), (90, 5, MIDDLE)]
)
def test_earliest_expiry_is_named(tmp_path, root_days, middle_days, expected):
    root = Authority(tmp_path / "root", days=root_days)
    middle = Authority(tmp_path / "middle", root, days=middle_days)
    assert first_expiry(middle, [root], [middle]) == expected
    assert first_expiry(middle, [middle, root]) == expected
    assert first_expiry(middle, [middle]) == (LEAF if expected == CA else expected)


@pytest.mark.parametrize("order", [1, -1])
def test_unused_ca_neither_causes_nor_hides_an_expiry(tmp_path, order):
    old, new = Authority(tmp_path / "old", days=5), Authority(tmp_path / "new")
    assert first_expiry(new, [old, new][::order], [old]) == LEAF
    assert first_expiry(old, [old, new][::order]) == CA


@pytest.mark.parametrize("order", [1, -1])
def test_superseded_ca_is_ignored(tmp_path, order):
    old = Authority(tmp_path / "old", days=5)
    new = Authority(tmp_path / "new", renews=old)
    assert first_expiry(old, [old, new][::order]) == LEAF
    assert first_expiry(old, [old], [new]) == CA  # sending a root does not make it trusted
    middle = Authority(tmp_path / "middle", old, days=5)
    renewed = Authority(tmp_path / "renewed", old, renews=middle)
    assert first_expiry(middle, [new], [middle, renewed][::order]) == LEAF


@pytest.mark.slow
def test_warning_names_the_ca_and_clears_after_the_documented_change(tmp_path):
    files = Authority(tmp_path / "old", days=5).issue("n1", HOST)
    with Cluster(tmp_path / "c", nodes=1, settings=settings_of(files)) as cluster:
        cluster.wait_ready()

        def warnings():
            found = run_health_checks(cluster.status("n1"))
            return [each.text for each in found if each.name == "RaftMQCertificateExpires"]

        assert eventually(warnings, 20, "the warning") == [
            "The CA 'Test CA' in the certificate chain of node n1 expires in 4d."
        ]
        assert "the CA 'Test CA' in the chain" in cluster.node("n1").log()
        subprocess.run([ROOT / "deploy/certificates.sh", "n1"], cwd=tmp_path, check=True)
        join(files.ca, files.ca, tmp_path / "ca.crt")
        shutil.copy(tmp_path / "n1/tls.crt", files.cert)
        shutil.copy(tmp_path / "n1/tls.key", files.key)
        cluster.node("n1").process.send_signal(signal.SIGHUP)
        eventually(lambda: not warnings(), 20, "the warning to clear")
