"""Tests for the CLI with real processes: invalid settings, `raftmq dev` and status."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.cli.dev.local_cluster import LocalCluster, free_ports, port_is_free
from broker.cli.http_client import status_of
from kombu_transport.errors import ResourceExhausted
from raftlog.store import store as lmdb_store
from tests.end_to_end.traffic import assert_each_once, publish, receive
from tests.support.cluster import (
    Cluster,
    ClusterNode,
    die_with_parent,
    eventually,
    free_port,
    python_environment,
)
from tests.support.commands import LIMIT_S, assert_refused, node_words, raftmq

pytestmark = pytest.mark.slow


@pytest.fixture
def taken_port() -> Iterator[int]:
    """A port that is already in use."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        yield int(listener.getsockname()[1])


@pytest.mark.parametrize(
    ("changes", "word"),
    [
        ({"node_id": "n7"}, "n7"),
        ({"cluster_nodes": "n1"}, "n1"),
        ({"cluster_nodes": "n1:127.0.0.1:99999"}, "99999"),
        ({"cluster_nodes": "n1:127.0.0.1:1,n1:127.0.0.1:2"}, "n1"),
        ({"cluster_nodes": ""}, "cluster"),
        ({"shards": 0}, "shards"),
        ({"port": 0}, "port"),
        ({"log_level": "loud"}, "loud"),
    ],
)
def test_invalid_setting_is_reported_without_creating_files(
    tmp_path: Path, changes: dict[str, object], word: str
) -> None:
    assert_refused(raftmq(*node_words(tmp_path, **changes), cwd=tmp_path), word)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("option", ["port", "peer_port", "http_port"])
def test_port_in_use_is_reported_without_creating_files(
    tmp_path: Path, taken_port: int, option: str
) -> None:
    result = raftmq(*node_words(tmp_path, **{option: taken_port}), cwd=tmp_path)
    assert_refused(result, str(taken_port), option.replace("_", "-"), code=1)
    assert list(tmp_path.iterdir()) == []


def test_invalid_peer_address_is_reported_without_creating_files(tmp_path: Path) -> None:
    words = node_words(tmp_path)
    nodes = words.index("--cluster-nodes") + 1
    words[nodes] = f"{words[nodes]},n2:no_such!host:7651"
    assert_refused(raftmq(*words, cwd=tmp_path), "--cluster-nodes", "no_such!host", "n2")
    assert list(tmp_path.iterdir()) == []


def test_data_of_other_cluster_or_node_is_rejected_and_unchanged(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=2) as cluster:
        cluster.wait_ready()
        publish(cluster.url, "work", range(3))
    first, second = cluster.nodes
    before = {path.name: path.read_bytes() for path in first.data_dir.glob("data*")}
    assert before
    words = cluster.arguments(first)[3:]
    other_cluster = ["other" if word == "test" else word for word in words]
    assert_refused(raftmq(*other_cluster, cwd=tmp_path), "cluster", str(first.data_dir))
    other_node = [
        str(first.data_dir) if word == str(second.data_dir) else word
        for word in cluster.arguments(second)[3:]
    ]
    assert_refused(raftmq(*other_node, cwd=tmp_path), "n2", str(first.data_dir))
    assert {path.name: path.read_bytes() for path in first.data_dir.glob("data*")} == before


def test_data_of_newer_format_is_rejected_and_unchanged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    words = node_words(tmp_path)
    monkeypatch.setattr(lmdb_store, "DIRECTORY_FORMAT", 200)
    lmdb_store.LmdbStore.open(
        tmp_path / "data",
        lmdb_store.Identity(b"any", "n1"),
        {},
        map_bytes=1 << 20,
        cache_bytes=1 << 20,
    ).close()
    before = (tmp_path / "data" / "data.mdb").read_bytes()
    assert_refused(raftmq(*words, cwd=tmp_path), "format 200", str(tmp_path / "data"))
    assert (tmp_path / "data" / "data.mdb").read_bytes() == before


def test_two_nodes_cannot_share_data_directory(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=1) as cluster:
        cluster.wait_ready()
        result = raftmq(*node_words(cluster.nodes[0].directory), cwd=tmp_path)
        assert_refused(result, str(cluster.nodes[0].data_dir), code=1)
        publish(cluster.url, "work", range(3))
        assert_each_once(receive(cluster.url, "work", 3), 3)


def test_node_logs_unreachable_peers_and_keeps_retrying(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=3) as cluster:
        for node in cluster.nodes[1:]:
            cluster.kill(node)
        lone = cluster.nodes[0]
        eventually(lambda: "n2" in lone.log() and "n3" in lone.log(), 20, "a line about the peers")
        assert lone.http("/health")[0] == 200
        examined = raftmq("doctor", "--url", lone.address, cwd=tmp_path)
        assert examined.returncode == 1, examined.stderr
        assert "critical: There is no leader for shard" in examined.stdout
        for node in cluster.nodes[1:]:
            cluster.restart(node)
        cluster.wait_ready()


def test_cli_prints_version_and_help(tmp_path: Path) -> None:
    assert re.fullmatch(r"raftmq, version \S+\n", raftmq("--version", cwd=tmp_path).stdout)
    usage = raftmq("--help", cwd=tmp_path).stdout
    for command in ("node", "dev", "status", "queue", "demo"):
        assert re.search(rf"^  {command}\b", usage, re.MULTILINE)


def test_status_fails_when_no_node_responds(tmp_path: Path) -> None:
    result = raftmq("status", "--url", f"http://127.0.0.1:{free_port()}", cwd=tmp_path)
    assert_refused(result, "no node responded")


def test_invalid_url_error_lists_supported_schemes(tmp_path: Path) -> None:
    for command in (("queue", "list"), ("status",), ("cluster", "members")):
        result = raftmq(*command, "--url", "redis://127.0.0.1:7650", cwd=tmp_path)
        assert_refused(result, "raftmq://", "http://")


def test_status_and_queue_list_report_cluster_state(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.wait_ready()
        publish(cluster.url, "backlog", range(7))
        dead = f"http://127.0.0.1:{free_port()}"
        urls = [word for url in (dead, *cluster.http_urls) for word in ("--url", url)]
        shown = raftmq("status", *urls, cwd=tmp_path)
        assert shown.returncode == 0, shown.stderr
        assert "ready" in shown.stdout
        assert "LEADER" in shown.stdout
        as_json = json.loads(raftmq("status", "--json", *urls, cwd=tmp_path).stdout)
        assert len(as_json["shards"]) == cluster.shards
        for node in cluster.nodes:  # every node must report the same result
            url = ("--url", cluster.url_of(node))
            listed = json.loads(raftmq("queue", "list", "--json", *url, cwd=tmp_path).stdout)
            assert [(q["name"], q["ready"]) for q in listed] == [("backlog", 7)]
        table = raftmq("queue", "list", "--url", cluster.url, cwd=tmp_path)
        assert re.search(r"backlog .* 7 ", table.stdout), table.stdout + table.stderr
        _assert_makes_no_other_ready(cluster.nodes[0], tmp_path)


def test_limits_changed_at_runtime_override_node_settings_after_restart(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.wait_ready()
        url = ("--url", ",".join(cluster.http_urls))
        shown = raftmq("cluster", "limits", "--json", *url, cwd=tmp_path)
        assert json.loads(shown.stdout)["queues_max"] == 10_000
        for number, http_url in enumerate(cluster.http_urls):
            wanted = ("--set", f"queues_max={number + 1}")
            done = raftmq("cluster", "limits", *wanted, "--url", http_url, cwd=tmp_path)
            assert re.search(rf"queues_max +{number + 1}\b", done.stdout), done.stderr
        refused = raftmq("cluster", "limits", "--set", "shards=3", *url, cwd=tmp_path)
        assert refused.returncode == 1
        assert "shards" in refused.stderr
        publish(cluster.url, "a", range(1))
        publish(cluster.url, "b", range(1))
        publish(cluster.url, "c", range(1))
        with pytest.raises(ResourceExhausted):
            publish(cluster.url, "d", range(1))
        for node in cluster.nodes:
            cluster.terminate(node)
        cluster.settings["RAFTMQ_QUEUES_MAX"] = "2"
        cluster.start()
        cluster.wait_ready()
        publish(cluster.url, "c", range(1))
        assert cluster.queue("c").ready == 2
        shown = raftmq("cluster", "limits", "--json", *url, cwd=tmp_path)
        assert json.loads(shown.stdout)["queues_max"] == 3


@pytest.mark.smoke
def test_dev_cluster_serves_until_interrupted(tmp_path: Path) -> None:
    port = free_ports(3)
    with (tmp_path / "dev.err").open("w+") as errors:
        dev = subprocess.Popen(
            [sys.executable, "-m", "broker.cli", "dev", "--nodes", "3", "--port", str(port)],
            cwd=tmp_path,
            env=python_environment(),
            stdout=subprocess.PIPE,
            stderr=errors,
            text=True,
            preexec_fn=die_with_parent,
        )
        try:
            assert dev.stdout is not None
            line = dev.stdout.readline()
            url = ";".join(f"raftmq://127.0.0.1:{port + n}//" for n in range(3))
            assert line == f"ready {url}\n", (tmp_path / "dev.err").read_text()
            publish(url, "work", range(3))
            _kill_and_start_again(dev, tmp_path / "dev.err", f"http://127.0.0.1:{port + 200}")
            dev.send_signal(signal.SIGINT)
            assert dev.wait(LIMIT_S) == 0
            assert dev.stdout.read() == ""
        finally:
            dev.kill()
            dev.wait()
    told = (tmp_path / "dev.err").read_text()
    assert "n1 | " in told
    assert f"HTTP at {' '.join(f'http://127.0.0.1:{port + 200 + n}' for n in range(3))}\n" in told
    assert all(port_is_free("127.0.0.1", port + n) for n in range(3)), "nodes were left behind"


def _kill_and_start_again(dev: subprocess.Popen[str], errors: Path, url: str) -> None:
    """Kill the first node and restart it the way that `raftmq dev` suggests."""
    first = status_of(url)
    assert first is not None and first.pid > 0
    os.kill(first.pid, signal.SIGKILL)
    told = f"n1 | stopped with exit code -9; to restart it: kill -USR1 {dev.pid}\n"
    eventually(lambda: told in errors.read_text(), LIMIT_S, "how to start it again")
    dev.send_signal(signal.SIGUSR1)

    def is_back() -> bool:
        second = status_of(url)
        return second is not None and second.pid != first.pid and second.ready

    eventually(is_back, LIMIT_S, "the node that was started again")


def _assert_makes_no_other_ready(node: ClusterNode, directory: Path) -> None:
    """Assert that a local cluster does not mistake another node on its port for its own."""
    other = LocalCluster(
        directory, 1, port=free_port(), http_port=node.http_port, on_line=lambda *_: None
    )
    with subprocess.Popen(["sleep", "60"], preexec_fn=die_with_parent) as process:
        other.nodes[0].process = process
        assert node.http("/ready")[0] == 200
        assert not other.ready
        assert other.why_not_ready == "n1 is not responding"
        assert other.leader_of(0) is None
        process.kill()


def test_stopped_node_is_compacted_and_serves_again(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=1) as cluster:
        cluster.wait_ready()
        publish(cluster.url, "work", range(3))
        node = cluster.nodes[0]
        assert_refused(
            raftmq("node", "compact", "--data-dir", str(node.data_dir), cwd=tmp_path),
            str(node.data_dir),
            "stop that process",
        )
        assert cluster.terminate(node) == 0
        assert f"node {node.id} is stopping" in node.log()
        result = raftmq("node", "compact", "--data-dir", str(node.data_dir), cwd=tmp_path)
        assert result.returncode == 0, result.stderr
        assert "bytes before" in result.stdout
        cluster.restart(node)
        cluster.wait_ready()
        assert_each_once(receive(cluster.url, "work", 3), 3)
