"""Tests that `init --recover` writes only passwords that stay valid."""

from functools import partial

import pytest

from broker.cli.install.recovery import check_passwords
from broker.client import Client
from broker.errors import ConfigError
from broker.security.tls import TlsFiles
from tests.support.certificates import PASSWORD, Authority, secured_by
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
