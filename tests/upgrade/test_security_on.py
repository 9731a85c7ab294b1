"""Tests for enabling and disabling security under traffic from old and current clients."""

import re
import time
from pathlib import Path

import pytest
from click.testing import CliRunner

from broker.cli import cli
from broker.client import Client
from broker.errors import AccessRefused
from tests.support.certificates import PASSWORD, Authority, secured_by
from tests.upgrade.earlier import MixedVersionCluster, NoHistory, check_out
from tests.upgrade.programs import Programs, assert_nothing_is_lost

STAGE_S = 1.0
PAUSE_S = 0.1


def run(url: str, *words: str, code: int = 0) -> str:
    """Run a command as the admin and return its output."""
    environment = {"RAFTMQ_URL": url, "RAFTMQ_USER": "admin", "RAFTMQ_PASSWORD": PASSWORD}
    result = CliRunner(env=environment).invoke(cli, words)
    assert result.exit_code == code, result.output
    return result.output


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_nothing_is_lost_when_security_is_enabled_and_disabled(tmp_path: Path) -> None:
    try:
        code = check_out(tmp_path / "earlier")
    except NoHistory as why:
        pytest.skip(str(why))
    trust = Authority(tmp_path / "ca").issue("node", "127.0.0.1")
    cluster = MixedVersionCluster(tmp_path / "cluster", code)
    cluster.earlier.clear()
    with cluster:
        cluster.wait_ready()
        sealed = cluster.url.replace("raftmq://", "raftmqs://") + f"?ca={trust.ca}"

        before = Programs(cluster, tmp_path / "before", PAUSE_S)
        cluster.settings.update(secured_by(trust))
        for node in cluster.nodes:
            time.sleep(STAGE_S)
            assert cluster.terminate(node) == 0
            cluster.restart(node)
            cluster.wait_ready()
        password = run(sealed, "user", "add", "shop", "--vhost", "shop").split()[-1]
        listed = run(sealed, "security", "status")
        assert re.search(r"^\d+ clients: this cluster requires a user", listed, re.MULTILINE)
        assert "so nothing was changed" in run(sealed, "security", "on", code=1)
        assert_nothing_is_lost(before.end())

        nodes = ",".join(node.address for node in cluster.nodes)
        urls = {  # a client without TLS is allowed on localhost
            "old": f"raftmq://shop:{password}@{nodes}/shop",
            "new": f"raftmqs://shop:{password}@{nodes}/shop?ca={trust.ca}",
        }
        after = Programs(cluster, tmp_path / "after", PAUSE_S, urls)
        assert "ready for `raftmq security on`" in run(sealed, "security", "status")
        run(sealed, "security", "on")
        with pytest.raises(AccessRefused, match="requires a user and a password"):
            Client(cluster.url).open()
        time.sleep(STAGE_S)
        run(sealed, "security", "off")
        Client(cluster.url).open().close()
        time.sleep(STAGE_S)
        assert_nothing_is_lost(after.end())
