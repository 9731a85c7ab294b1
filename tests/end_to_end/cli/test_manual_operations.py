"""Tests for manual CLI operations: publish, get, send a task and manage sessions."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.end_to_end.cli.terminal import Terminal
from tests.support.celery_worker import Worker
from tests.support.cluster import Cluster, eventually, python_environment
from tests.support.commands import raftmq

pytestmark = pytest.mark.slow


def test_cli_publishes_through_exchange_and_gets_message(
    calm_cluster: Cluster, tmp_path: Path
) -> None:
    def ask(*words: str) -> str:
        done = raftmq(*words, cwd=tmp_path, RAFTMQ_URL=calm_cluster.url)
        assert done.returncode == 0, done.stderr
        return done.stdout

    ask("queue", "create", "letters", "--argument", "x-message-ttl=1h")
    ask("exchange", "create", "events", "--type", "topic")
    ask("queue", "bind", "letters", "events", "--routing-key", "a.#")
    ask("publish", "a.b", "grüße", "--exchange", "events", "--header", "x=1", "--priority", "3")
    taken = json.loads(ask("get", "letters", "--json"))
    assert (taken["body"], taken["headers"], taken["priority"]) == ("grüße", {"x": "1"}, 3)
    ask("publish", "a.b", "\x1b]0;owned\x07.", "--exchange", "events")
    words = (sys.executable, "-m", "broker.cli", "get", "letters")
    with Terminal(words, python_environment(RAFTMQ_URL=calm_cluster.url)) as terminal:
        assert r"\x1b]0;owned\x07." in terminal.type("", "\n")
    empty = raftmq("get", "letters", cwd=tmp_path, RAFTMQ_URL=calm_cluster.url)
    assert (empty.returncode, empty.stdout) == (1, "")


def test_cli_sent_task_runs_and_is_redelivered_when_session_is_ended(
    calm_cluster: Cluster, tmp_path: Path
) -> None:
    url, lines, until = calm_cluster.url, tmp_path / "lines", tmp_path / "until"

    def ask(*words: object) -> subprocess.CompletedProcess[str]:
        return raftmq(*words, cwd=tmp_path, RAFTMQ_URL=url)

    with Worker(url, tmp_path) as worker:
        worker.wait_ready()
        arguments = json.dumps([str(lines), 7, str(until)])
        sent = ask("task", "send", "tests.support.celery_app.hold", "--args", arguments)
        assert sent.returncode == 0, sent.stderr
        eventually(lambda: lines.exists() and "7 begins" in lines.read_text(), 20, "it begins")

        def holders() -> list[dict[str, Any]]:
            listed = json.loads(ask("session", "list", "--json").stdout)
            return [each for each in listed if each["messages"]]

        named = eventually(
            lambda: [each for each in holders() if "@" in each["program"]], 20, "it says its name"
        )
        (holder,) = named
        assert holder["messages"] == 1
        ended = ask("session", "end", holder["id"], "--yes")
        assert ended.returncode == 0, ended.stderr
        assert "released 1 message and left 0 locks to expire" in ended.stdout
        gone = ask("session", "end", holder["id"], "--yes")
        assert gone.returncode == 1 and "there is no session" in gone.stderr
        until.touch()
        eventually(lambda: lines.read_text().count("7 ends") == 2, 30, "it has run again")
