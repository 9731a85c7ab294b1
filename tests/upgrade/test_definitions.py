"""Tests that the current version imports the definitions that released versions have exported.

Run this module to archive a release's export of `DEFINITIONS`:

    python -m tests.upgrade.test_definitions COMMIT
"""

import json
import sys
import tempfile
from pathlib import Path

import pytest

from tests.support.cluster import Cluster
from tests.support.commands import raftmq
from tests.upgrade.earlier import RELEASES, V0_5, MixedVersionCluster, check_out

ENTRY = {"vhost": "shop", "application": "shop", "task": "remind"}
DEFINITIONS = {
    "limits": {"queues_max": 20_000},
    "exchanges": [{"vhost": "shop", "name": "events", "type": "topic"}],
    "queues": [
        {"vhost": "shop", "name": "orders", "arguments": {"x-max-length": 9}, "paused": True},
        {"vhost": "/", "name": "größen"},
    ],
    "bindings": [
        {"vhost": "shop", "source": "events", "destination": "orders", "routing_key": "order.#"}
    ],
    "policies": [
        {"vhost": "shop", "name": "ttl", "pattern": "^o", "definition": {"message-ttl": 5000}}
    ],
    "users": [{"name": "ann", "grants": {"shop": "app", "*": "monitor"}, "password": "x" * 20}],
    "schedules": [
        {**ENTRY, "name": "daily", "cron": "0 7 * * *", "timezone": "Asia/Tokyo", "args": [17]},
        {**ENTRY, "name": "nightly", "cron": "0 0 * * *"},
        {**ENTRY, "name": "often", "every": 90, "kwargs": {"a": 1}, "paused": True},
        {**ENTRY, "name": "once", "at": "2100-01-01T00:00:00Z"},
    ],
    "paused_tasks": [{"vhost": "shop", "name": "export"}],
}


def archive_of(commit: str) -> Path:
    return Path(__file__).with_name(f"definitions-{commit}.json")


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES[RELEASES.index(V0_5) :])
def test_released_definitions_are_imported_whole(release, tmp_path):
    written = json.loads(archive_of(release).read_text("utf-8"))
    assert all(written[section] for section in DEFINITIONS), "the archive must use every section"
    with Cluster(tmp_path, nodes=1, shards=2) as cluster:
        cluster.wait_ready()
        for words in (("import", archive_of(release)), ("export", "exported.json")):
            done = raftmq("definitions", *words, "--url", cluster.url, cwd=tmp_path)
            assert done.returncode == 0, done.stderr
    exported = json.loads((tmp_path / "exported.json").read_text("utf-8"))
    assert {name: exported[name] for name in DEFINITIONS} == {
        name: written[name] for name in DEFINITIONS
    }


def create_archive(commit: str) -> None:
    with tempfile.TemporaryDirectory(prefix="raftmq-definitions-") as name:
        folder = Path(name)
        (folder / "given.json").write_text(json.dumps(DEFINITIONS))
        code = check_out(folder / "code", commit)
        with MixedVersionCluster(folder / "cluster", code, nodes=1) as cluster:
            cluster.wait_ready()
            for words in (("import", "given.json"), ("export", str(archive_of(commit)))):
                command = [sys.executable, "-m", "broker.cli", "definitions", *words]
                program = cluster.run_earlier([*command, "--url", cluster.url], folder, sys.stderr)
                assert program.wait(60) == 0


if __name__ == "__main__":
    create_archive(*sys.argv[1:])
