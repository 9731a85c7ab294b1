"""Real nodes with the secrets and settings that `raftmq install` writes."""

import shutil

import pytest
from dotenv import dotenv_values

from broker.client import Client
from broker.errors import AccessRefused, ConfigError
from broker.installation import layout
from tests.broker.installation.commands import init, install
from tests.support.cluster import Cluster, eventually
from tests.support.commands import assert_refused, node_words, raftmq

pytestmark = pytest.mark.slow


def test_installed_node_creates_its_users_and_its_cluster_only_once(tmp_path):
    file, root = init(tmp_path, "127.0.0.1"), tmp_path / "root"
    install(tmp_path, "--new")
    (root / layout.STATE).mkdir()
    cluster = Cluster(tmp_path / "nodes", nodes=1)
    for name, value in dotenv_values(root / layout.SETTINGS).items():
        if value.startswith("/etc"):
            cluster.settings[name] = f"{root}{value}"
    (node,) = cluster.nodes
    url = file.application_url([node.address])
    admin_url = url.replace(f"app:{file.app_password}", f"admin:{file.admin_password}")
    with cluster:
        cluster.wait_ready()
        with Client(url) as client:
            client.declare_queue("orders")
            with pytest.raises(AccessRefused):
                client.delete_user("admin")
        with pytest.raises(AccessRefused):
            Client(cluster.url).open()
        with Client(admin_url) as admin:
            admin.delete_user("app")

        cluster.terminate(node)
        shutil.move(node.data_dir, tmp_path / "volume")
        shutil.copytree(tmp_path / "volume", tmp_path / "other" / layout.DATA)
        with pytest.raises(ConfigError, match="already has the data of node n1 of cluster"):
            install(tmp_path, root="other")
        cluster.restart(node)
        eventually(lambda: f"delete {root / layout.FIRST_START}" in node.log(), 60, "a warning")

        def status():
            return raftmq("status", cwd=tmp_path, RAFTMQ_URL=admin_url).stderr

        eventually(lambda: "Mount its volume" in status(), 60, "the reason in the status")
        (tmp_path / "volume").rename(node.data_dir)
        cluster.wait_ready()
        with Client(admin_url) as admin:
            admin.declare_queue("orders", passive=True)
        with pytest.raises(AccessRefused):
            Client(url).open()


def test_node_creates_no_cluster_if_it_cannot_record_that(tmp_path):
    words = node_words(tmp_path, first_start_file=tmp_path / "missing" / "started")
    assert_refused(raftmq(*words, cwd=tmp_path), "--first-start-file", code=1)
    assert not (tmp_path / "data" / "data.mdb").exists()


def test_restart_uses_stored_number_of_shards(tmp_path):
    with Cluster(tmp_path, nodes=1) as cluster:
        cluster.wait_ready()
        (node,) = cluster.nodes
        status = cluster.status(node)
    assert len(status.shards) == 4
    words = ("--data-dir", node.data_dir, "--cluster-name", status.cluster)
    done = raftmq("node", "--check", *words, "--cluster-nodes", "n1:127.0.0.1:7651", cwd=tmp_path)
    assert "--shards 4 data directory" in " ".join(done.stdout.split())
