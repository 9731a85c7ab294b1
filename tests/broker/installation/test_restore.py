"""Tests of the checks that keep `install --restore` from splitting a cluster."""

import socket

import pytest
from msgspec.structs import replace

from broker.cli.install.restore import plan_restore
from broker.errors import ConfigError
from broker.installation.plan import Plan, Request
from tests.broker.installation.commands import HOSTS, init
from tests.support.cluster import Cluster, free_port
from tests.support.commands import raftmq

pytestmark = pytest.mark.slow


def test_all_nodes_restore_one_backup_once_under_one_id(tmp_path):
    with Cluster(tmp_path / "nodes", nodes=1) as source:
        source.wait_settled()
        for name in ("first", "second"):
            assert raftmq("backup", name, "--url", source.url, cwd=tmp_path).returncode == 0
    (tmp_path / "cut").write_bytes((tmp_path / "first").read_bytes()[:-9])
    peer_port = free_port()
    cluster = init(tmp_path, *(f"{host}:{peer_port - 1}" for host in HOSTS))

    def restore(node, backup="first", id=None):
        plan = Plan(cluster, Request(tmp_path / node, node, backup=tmp_path / backup))
        plan_restore(plan, tmp_path / backup, id)
        assert plan.setting("shards") == "4"
        return plan.changes

    id = restore("n1").record.restore_id
    assert id != restore("n1").record.restore_id
    changes = restore("n2", id=id)
    assert changes.record.restore_id == id
    changes.save_record(replace(changes.record, is_restored=True))
    with socket.create_server((HOSTS[0], peer_port)):
        cluster = replace(cluster, nodes=cluster.nodes[::-1])
        with pytest.raises(ConfigError, match=r"n1 .* is running"):
            restore("n3")
    for arguments, error in (
        (["n1"], r"restore n3 .* first"),
        (["n1", "second", id], "not the first machine's backup"),
        (["n1", "first", id[:-1]], "mistyped"),
        (["n2", "first", id], "Mount its volume"),
        (["n3", "cut"], "cut: "),
    ):
        with pytest.raises(ConfigError, match=error):
            restore(*arguments)
