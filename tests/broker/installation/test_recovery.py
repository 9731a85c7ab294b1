"""Tests that `init --recover` writes only passwords and secrets that stay valid."""

from functools import partial

import msgspec
import pytest

from broker.cli.install.recovery import check_passwords, recover_cluster
from broker.client import Client
from broker.errors import ConfigError
from broker.installation import layout
from broker.installation.changes import InstallRecord
from broker.security.tls import TlsFiles
from tests.support.certificates import PASSWORD, Authority, secured_by, settings_of
from tests.support.cluster import Cluster
from tests.upgrade.earlier import V0_5, MixedVersionCluster, NoHistory, check_out

pytestmark = pytest.mark.slow
OLD, NEW = "the-old-password", "the-new-password"


def test_password_that_is_about_to_expire_is_rejected(tmp_path):
    try:
        code = check_out(tmp_path / "earlier", V0_5)
    except NoHistory as error:
        pytest.skip(str(error))
    trust = Authority(tmp_path / "ca").issue("n1", "127.0.0.1")
    with MixedVersionCluster(tmp_path, code, nodes=1, **secured_by(trust)) as cluster:
        (node,) = cluster.nodes
        cluster.wait_ready()
        url = cluster.url.replace("//", f"//admin:{PASSWORD}@", 1)
        check = partial(
            check_passwords, f"https://127.0.0.1:{node.http_port}", TlsFiles(ca=trust.ca)
        )
        with Client(url) as client:
            client.add_user("app", password=OLD, grants={"*": "app"})
            check(PASSWORD, OLD)
            client.set_user("app", password=NEW, keep_old=3600)
        with pytest.raises(ConfigError, match="Upgrade the node"):
            check(PASSWORD, OLD)

        cluster.terminate(node)
        cluster.earlier.clear()
        cluster.restart(node)
        cluster.wait_ready()
        check(PASSWORD, NEW)
        with Client(url) as client:
            client.set_user("admin", password=NEW, keep_old=3600)
        check(NEW, NEW)
        for passwords, error in (
            ((NEW, OLD), "app.password has a password that expires"),
            ((PASSWORD, NEW), "admin.password has a password that expires"),
            ((NEW, "a-wrong-password"), "rejects /etc/raftmq/app.password"),
        ):
            with pytest.raises(ConfigError, match=error):
                check(*passwords)


def test_passwords_are_not_trusted_while_security_is_off(tmp_path):
    trust = Authority(tmp_path / "ca").issue("n1", "127.0.0.1")
    with Cluster(tmp_path / "cluster", nodes=1, settings=settings_of(trust)) as cluster:
        cluster.wait_ready()
        with Client(cluster.url) as client:
            client.add_user("admin", password=PASSWORD, grants={"*": "admin"})
            client.add_user("app", password=NEW, grants={"*": "app"})
        url = f"https://127.0.0.1:{cluster.nodes[0].http_port}"
        with pytest.raises(ConfigError, match="raftmq security on"):
            check_passwords(url, TlsFiles(ca=trust.ca), PASSWORD, NEW)


def test_cluster_secret_that_is_being_replaced_is_rejected(tmp_path, monkeypatch):
    def read_members(addresses):
        raise LookupError  # instead of a request to the default port

    monkeypatch.setattr("broker.cli.install.recovery.is_root", lambda: True)
    monkeypatch.setattr("broker.cli.install.recovery.read_members", read_members)
    (tmp_path / layout.DIRECTORY).mkdir(parents=True)
    record = InstallRecord(cluster="shop", node="n1")
    (tmp_path / layout.RECORD).write_bytes(msgspec.json.encode(record))
    (tmp_path / layout.CLUSTER_SECRET).write_text(f"{OLD}\n{NEW}\n")
    with pytest.raises(ConfigError, match="several secrets"):
        recover_cluster(tmp_path)
    (tmp_path / layout.CLUSTER_SECRET).write_text(f"{NEW}\n\n")
    with pytest.raises(LookupError):
        recover_cluster(tmp_path)
