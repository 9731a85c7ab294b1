"""Tests that the current version uses the cluster files that released versions of `init` wrote.

Run this module to archive a release's file, whose secrets protect nothing:

    python -m tests.upgrade.test_cluster_file COMMIT
"""

import json
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
import time_machine

from broker.installation import layout
from broker.installation.certificates import CLOCK_SKEW, certificate_fault, load_pair
from broker.installation.cluster_file import read_cluster_file
from tests.broker.installation.commands import init, install, invoke
from tests.support.cluster import python_environment
from tests.upgrade.earlier import RELEASES, V0_4, check_out

FILE, URL = "raftmq.cluster", "url"
STEPS = (
    "127.0.0.1 127.0.0.2:7000 127.0.0.3 --alias mq.example.com",
    "--add 127.0.0.4",
    "--add-ca",
    "--remove 127.0.0.3",
)
"""Arguments of `raftmq init`, which together use every field of the newest format."""


def archive_of(commit: str) -> Path:
    return Path(__file__).with_name(f"cluster-file-{commit}.tar.xz")


@pytest.fixture(params=RELEASES[RELEASES.index(V0_4) :])
def written(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[dict[str, Any]]:
    """Extract a release's file and yield its JSON, on a day on which its CAs are valid."""
    with tarfile.open(archive_of(request.param)) as archive:
        archive.extractall(tmp_path)
    ca, _ = load_pair(read_cluster_file(tmp_path / FILE).cas[-1])
    with time_machine.travel(ca.not_valid_before_utc + CLOCK_SKEW):
        yield json.loads((tmp_path / FILE).read_text())


def values_in(file: Path, names: dict[str, Any]) -> dict[str, Any]:
    values = json.loads(msgspec.json.encode(read_cluster_file(file)))
    return {name: values[name] for name in names}


def test_released_file_gives_the_same_values_and_url(written, tmp_path):
    assert all(written.values()), "the archive must use every field"
    assert values_in(tmp_path / FILE, written) == written
    assert invoke("init", "--file", tmp_path / FILE, "--show-url") == (tmp_path / URL).read_text()


def test_released_file_installs_a_node(written, tmp_path):
    install(tmp_path, node="n2")
    root = tmp_path / "root"
    assert (root / layout.CLUSTER_SECRET).read_text().strip() == written["cluster_secret"]
    assert (root / layout.CA).read_text() == "".join(ca["certificate"] for ca in written["cas"])
    assert "RAFTMQ_PORT=7000\n" in (root / layout.SETTINGS).read_text()
    newest = read_cluster_file(tmp_path / FILE).cas[-1:]
    certificate = (root / layout.CERTIFICATE).read_bytes()
    assert certificate_fault(certificate, newest, ["127.0.0.2", "mq.example.com"]) == ""


def test_released_file_keeps_its_values_when_a_node_is_added(written, tmp_path):
    init(tmp_path, "--add", "127.0.0.5")
    values = values_in(tmp_path / FILE, written)
    assert values["nodes"].pop()["id"] == "n5"
    assert values == {
        **written,
        "format": 2,
        "revision": written["revision"] + 1,
        "checksum": values["checksum"],
    }


def create_archive(commit: str) -> None:
    with tempfile.TemporaryDirectory(prefix="raftmq-cluster-file-") as name:
        folder = Path(name)
        environment = python_environment(PYTHONPATH=str(check_out(folder / "code", commit)))
        for step in STEPS:
            words = [sys.executable, "-m", "broker.cli", "init", *step.split()]
            (folder / URL).write_bytes(subprocess.check_output(words, cwd=folder, env=environment))
        with tarfile.open(archive_of(commit), "w:xz") as archive:
            for part in (FILE, URL):
                archive.add(folder / part, part)


if __name__ == "__main__":
    create_archive(*sys.argv[1:])
