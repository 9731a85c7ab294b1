"""Tests that names are escaped so that terminals and HTTP clients do not interpret them."""

import sys
from collections.abc import Iterator

import pytest

from broker.client import Client
from tests.end_to_end.cli.terminal import Terminal
from tests.end_to_end.queries import read
from tests.support import commands
from tests.support.cluster import Cluster, python_environment

NAME = "a\x1b]0;title\x07\x9b\u202eb"
ESCAPED = "a\\x1b]0;title\\x07\\x9b\\u202eb"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("names"), nodes=1) as cluster:
        cluster.wait_settled()
        with Client(cluster.url) as client:
            for name in (NAME, ".", "..", "=.."):
                client.declare_queue(name)
                client.publish(b"x", "", name)
        yield cluster


@pytest.mark.slow
def test_prompt_escapes_control_characters(node: Cluster) -> None:
    command = [sys.executable, "-m", "broker.cli", "queue", "delete", NAME]
    with Terminal(command, python_environment(RAFTMQ_URL=node.url)) as terminal:
        assert ESCAPED in terminal.type("", "[y/N]", 60)


@pytest.mark.parametrize(
    "command",
    [
        "queue delete NAME",
        "queue delete NAME --dry-run",
        "queue purge NAME",
        "queue create NAME",
        "queue pause NAME",
        "queue show NAME",
        "queue show NAME-missing",
        "queue list",
        "task show NAME",
        "lock show NAME",
    ],
)
def test_output_has_no_control_characters(node: Cluster, command: str) -> None:
    words = [word.replace("NAME", NAME) for word in command.split()]
    done = commands.raftmq(*words, cwd=node.directory, RAFTMQ_URL=node.url)
    output = done.stdout + done.stderr
    assert "0;title" in output
    assert set(output) & set("\x1b\x07\x9b\u202e") == set()


@pytest.mark.parametrize(("segment", "name"), [("=.", "."), ("=..", ".."), ("%3D..", "=..")])
def test_escaped_dot_segment_addresses_its_queue(node: Cluster, segment: str, name: str) -> None:
    assert read(node.nodes[0], f"/queues/%2F/{segment}")["name"] == name
