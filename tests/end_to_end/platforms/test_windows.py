"""Tests of clients, workers and commands on a simulated Windows, against a normal node."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.platforms.simulated_os import assert_workers_run_tasks, run
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow

# All commands run in one process, because startup takes two seconds.
COMMANDS = """
import json, sys
from broker.cli import cli
from broker.errors import ConfigError

for words in json.loads(sys.argv[1]):
    try:
        cli.main(words, standalone_mode=False)
    except ConfigError as error:
        print(f"{words[0]}: {error}")
    except SystemExit as end:
        print(f"exit code {end.code}")
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("node"), nodes=1) as cluster:
        cluster.wait_settled()
        yield cluster


def test_client_commands_work_and_node_commands_suggest_wsl(
    cluster: Cluster, tmp_path: Path
) -> None:
    url, file = ["--url", cluster.nodes[0].http_url], str(tmp_path / "cluster.backup")
    commands = [
        ["--version"],
        ["status", *url],
        ["queue", "create", "work", *url],
        ["queue", "list", *url],
        ["top", "--once", *url],
        ["backup", file, *url],
        ["backup", "--verify", file],
    ]
    of_nodes = [["node"], ["node", "verify"], ["dev"], ["demo"], ["restore", file]]
    done = run("windows", "-c", COMMANDS, json.dumps(commands + of_nodes))
    assert done.returncode == 0, done.stderr
    assert "raftmq, version" in done.stdout
    assert done.stdout.count("work") >= 3
    assert done.stdout.count("verified") == 2
    refused = done.stdout.splitlines()[-len(of_nodes) :]
    assert all("nodes do not run on Windows: use WSL" in line for line in refused)


def test_solo_and_threads_workers_run_tasks(cluster: Cluster, tmp_path: Path) -> None:
    assert_workers_run_tasks("windows", tmp_path, cluster.url, "solo", "threads")
