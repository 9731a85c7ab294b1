"""Tests for the fixed readings, settled clusters, directory cleanup and process count."""

import json
import os
import subprocess
import sys

import pytest

from broker.client import Client
from broker.system.process_limits import memory_limit
from broker.testing import node_process
from broker.wire.pressure import DISK, MEMORY
from broker.wire.status import decode_status
from tests.end_to_end.storage.stalls import slow_down, stalling_cluster
from tests.support.cluster import READY_S, Cluster, ClusterNode, eventually, python_environment
from tests.support.host import real_readings, usable_cores

SAMPLE_CONFTEST = """
import pytest
from tests.support.directory_cleanup import DirectoryCleanup

def pytest_configure(config):
    config.pluginmanager.register(DirectoryCleanup())

@pytest.fixture(scope="session")
def of_session(tmp_path_factory):
    (file := tmp_path_factory.mktemp("session") / "session.kept").touch()
    return file

@pytest.fixture(scope="module")
def of_module(request, tmp_path_factory):
    (file := tmp_path_factory.mktemp("module") / f"{request.path.stem}.kept").touch()
    return file

@pytest.fixture(autouse=True)
def of_test(request, tmp_path, of_module, of_session):
    assert of_module.exists() and of_session.exists()
    (tmp_path / f"{request.node.name}.kept").touch()
    assert request.node.name != "test_setup"
    yield
    assert request.node.name != "test_teardown"
"""
SAMPLE_PASSING = """
def test_first(tmp_path_factory): (tmp_path_factory.mktemp("own") / "own.kept").touch()
def test_second(tmp_path):
    assert list(tmp_path.parent.glob("*/own.kept"))
    assert not list(tmp_path.parent.glob("*/test_first.kept"))
"""
SAMPLE_FAILING = """
def test_setup(): pass
def test_call(): assert False
def test_teardown(): pass
def test_last(tmp_path): assert not list(tmp_path.parent.glob("*/test_a.kept"))
"""


def gauges_of(node):
    def read():
        code, body = node.http("/status")
        return code == 200 and decode_status(body).signs.resources

    return {each.resource: each for each in eventually(read, READY_S, "the node's readings")}


def assert_fixed(gauges):
    assert (gauges[DISK].capacity, gauges[MEMORY].capacity) == (256 << 30, 16 << 30)
    assert gauges[DISK].free >> 30 == 128


@pytest.mark.slow
def test_node_has_fixed_readings_unless_test_asks(tmp_path):
    with (
        Cluster(tmp_path / "fixed", nodes=1) as fixed,
        Cluster(tmp_path / "real", nodes=1, settings=real_readings("space", "memory")) as real,
    ):
        assert_fixed(gauges_of(fixed.nodes[0]))
        gauges, disk = gauges_of(real.nodes[0]), os.statvfs(tmp_path)
        assert gauges[DISK].capacity == pytest.approx(disk.f_blocks * disk.f_frsize, rel=0.01)
        assert gauges[MEMORY].capacity == memory_limit()


@pytest.mark.slow
def test_node_started_by_product_has_fixed_readings(tmp_path, monkeypatch):
    node = ClusterNode("n1", tmp_path, {})
    ports = [node.port, node.peer_port, node.http_port]
    monkeypatch.setattr(node_process, "_free_ports", lambda: ports)
    with node_process.serving_node():
        assert_fixed(gauges_of(node))


@pytest.mark.slow
def test_slow_host_disk_causes_no_warning(tmp_path):
    with stalling_cluster(tmp_path, **real_readings()) as cluster:
        cluster.wait_settled()
        slow_down(node := cluster.leader_of(0), 150)
        before_s = node.metric("raftmq_commit_seconds_total")
        with Client(cluster.url) as client:
            client.declare_queue("q")
            while node.metric("raftmq_commit_seconds_total") < before_s + 3.5:
                client.publish(b"", routing_key="q")
        findings = json.loads(node.http("/overview", 20.0)[1])["findings"]
        assert "RaftMQDiskSlow" not in {each["name"] for each in findings}


@pytest.mark.slow
def test_settled_cluster_has_returned_shard_to_late_node(tmp_path):
    cluster = Cluster(tmp_path, shards=3)
    cluster.restart("n1")
    cluster.restart("n2")
    cluster.wait_ready()
    with cluster:
        cluster.wait_settled()
        assert [cluster.leader_of(shard).id for shard in range(3)] == ["n1", "n2", "n3"]


@pytest.mark.slow
def test_only_directories_of_failed_tests_are_kept(tmp_path):
    files = {"conftest": SAMPLE_CONFTEST, "test_a": SAMPLE_PASSING, "test_b": SAMPLE_FAILING}
    for name, text in files.items():
        (tmp_path / f"{name}.py").write_text(text)

    def run(*words):
        command = [sys.executable, "-m", "pytest", "--basetemp=temp", *words]
        env = python_environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", PYTEST_ADDOPTS="")
        done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True)
        return done.stdout, {file.stem for file in tmp_path.rglob("*.kept")}

    output, kept = run()
    assert "1 failed, 4 passed, 2 errors" in output
    assert kept == {"session", "test_b", "test_setup", "test_call", "test_teardown"}
    output, kept = run("test_a.py")
    assert "2 passed" in output and not kept


@pytest.mark.parametrize(
    ("group", "files", "cores"),
    [
        ("0::/a/b", {"a/cpu.max": "150000 100000", "a/b/cpu.max": "max 100000"}, 1.5),
        ("0::/", {"cpu.max": "900000 100000"}, 4),
        ("2:cpu:/a", {"cpu/cpu.cfs_quota_us": "25000", "cpu/cpu.cfs_period_us": "50000"}, 0.5),
        ("2:cpu:/a", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "50000"}, 4),
    ],
)
def test_cores_are_limited_by_quota_and_affinity(tmp_path, monkeypatch, group, files, cores):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 2, 4, 6}, raising=False)
    texts = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (texts | {"proc/self/cgroup": group}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert usable_cores(tmp_path) == cores
