"""Tests that a node's exit code makes systemd restart it, unless only new settings can help."""

import shutil
from pathlib import Path

import pytest

from tests.support.certificates import Authority, secured_by, settings_of
from tests.support.cluster import Cluster
from tests.support.commands import LIMIT_S, assert_refused, node_words, raftmq

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("tls") / "ca")


@pytest.fixture
def trust(authority):
    return authority.issue("n1", "127.0.0.1")


@pytest.mark.parametrize("option", ["host", "peer_host", "http_host"])
def test_node_is_restarted_without_its_address(tmp_path, option):
    done = raftmq(
        *node_words(tmp_path, **{option: "192.0.2.77"}), "--allow-anonymous", cwd=tmp_path
    )
    assert_refused(done, "cannot listen on 192.0.2.77", "another address", code=1)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("name", ["TLS_KEY", "TLS_CA", "CLUSTER_SECRET_FILE", "ENV_FILE"])
def test_node_is_restarted_without_one_of_its_files(tmp_path, trust, name):
    settings = {**settings_of(trust), f"RAFTMQ_{name}": "volume/file"}
    words = node_words(tmp_path)
    assert_refused(raftmq(*words, cwd=tmp_path, **settings), "volume/file", code=1)
    assert raftmq(*words, "--check", cwd=tmp_path, **settings).returncode == 2
    assert not list(tmp_path.iterdir())


def test_node_is_restarted_without_its_data_directory(tmp_path):
    (tmp_path / "data").symlink_to(tmp_path / "volume" / "data")
    assert_refused(raftmq(*node_words(tmp_path), cwd=tmp_path), "cannot use", code=1)


def test_node_is_restarted_if_its_users_may_be_on_an_unmounted_volume(tmp_path, trust):
    words = node_words(tmp_path, http_host="0.0.0.0")
    settings = secured_by(trust)
    del settings["RAFTMQ_ADMIN_PASSWORD"]
    assert_refused(raftmq(*words, cwd=tmp_path, **settings), "mount", code=1)
    assert_refused(raftmq(*words, cwd=tmp_path), "--tls-cert", code=2)


def test_node_is_restarted_at_every_step_of_a_certificate_renewal(tmp_path, authority, trust):
    old = authority.issue("old", "127.0.0.1", days=-1)
    with Cluster(tmp_path, 1, settings=settings_of(trust)) as cluster:
        (node,) = cluster.nodes
        cluster.kill(node)
        cluster.settings.update(settings_of(old))
        for error, next_step in (
            ("has expired", lambda: Path(old.cert).write_text("")),
            ("is empty", lambda: shutil.copy(trust.cert, old.cert)),
            ("does not match", lambda: shutil.copy(trust.key, old.key)),
        ):
            cluster.restart(node)
            assert node.process.wait(LIMIT_S) == 1
            assert error in node.log().splitlines()[-1]
            next_step()
        cluster.restart(node)
        cluster.wait_ready()
