"""Tests for a node's startup checks of the descriptor limit and the file system."""

import os
import resource
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.config import Config
from broker.server import file_limit, network_disk, process
from broker.server.file_limit import SPARE, file_limit_warning, raise_limit
from broker.server.network_disk import remote_file_system

LOW = 300


@pytest.fixture
def low_limit() -> Iterator[int]:
    """Lower the soft descriptor limit, as systemd does, and yield the hard limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (LOW, hard))
    yield hard
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def mounted(tmp_path: Path, kind: str) -> Path:
    device = os.stat(tmp_path).st_dev
    mounts = tmp_path / "mountinfo"
    mounts.write_text(
        "22 28 0:999 / /proc rw,relatime shared:5 - proc proc rw\n"
        f"23 28 {os.major(device)}:{os.minor(device)} / /data rw - {kind} server:/a\\040b rw\n"
    )
    return mounts


def test_startup_raises_descriptor_limit_and_reports_problems(
    low_limit: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(network_disk, "MOUNTS", mounted(tmp_path, "nfs4"))
    monkeypatch.setattr(file_limit, "FILES_CLIENTS_MIN", low_limit)
    config = Config(data_dir=str(tmp_path / "not" / "there"), sessions_max=low_limit)
    too_few, remote = process._environment_warnings(config)
    assert resource.getrlimit(resource.RLIMIT_NOFILE) == (low_limit, low_limit)
    assert f"sessions_max is {low_limit}" in too_few
    assert "(nfs4)" in remote


def test_sufficient_descriptor_limit_causes_no_warning(low_limit: int) -> None:
    limit = raise_limit()
    assert limit == low_limit
    assert file_limit_warning(limit, limit - SPARE) == ""
    assert f"reject clients beyond about {1024 - SPARE}" in file_limit_warning(1024, 10_000)


@pytest.mark.parametrize(("kind", "told"), [("ext4", ""), ("cifs", "cifs"), ("fuse.sshfs",) * 2])
def test_network_file_system_is_detected_by_type(tmp_path: Path, kind: str, told: str) -> None:
    assert remote_file_system(tmp_path, mounted(tmp_path, kind)) == told
    assert remote_file_system(tmp_path, tmp_path / "no such file") == ""
