"""Tests for the permissions and the LMDB format of a data directory."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from stat import S_IMODE

import lmdb
import pytest

from raftlog.group_state import Identity
from raftlog.store.compaction import compact_directory
from raftlog.store.store import LmdbStore
from raftlog.store_errors import StoreTooNew


@pytest.fixture(autouse=True)
def usual_umask() -> Iterator[None]:
    before = os.umask(0o022)
    yield
    os.umask(before)


def start(path: Path) -> None:
    LmdbStore.open(path, Identity("c", "n1"), {0: [1]}, 16 << 20, 1 << 20).close()


def modes(path: Path) -> tuple[int, set[int]]:
    files = {S_IMODE(file.stat().st_mode) for file in path.iterdir() if file.name[0] != "."}
    return S_IMODE(path.stat().st_mode), files


def test_new_directory_is_private_to_owner(tmp_path: Path) -> None:
    start(tmp_path / "new" / "data")
    assert modes(tmp_path / "new" / "data") == (0o700, {0o600})
    compact_directory(tmp_path / "new" / "data")
    assert modes(tmp_path / "new" / "data") == (0o700, {0o600})


@pytest.mark.parametrize(
    ("was", "directory", "files"),
    [
        (0o755, 0o700, 0o600),  # as created by earlier versions
        (0o775, 0o700, 0o600),
        (0o750, 0o750, 0o640),  # group access that an operator chose
        (0o2775, 0o2770, 0o660),  # a volume shared with its group
        (0o1777, 0o1777, 0o600),
    ],
)
def test_existing_directory_is_closed_to_other_users(
    tmp_path: Path, was: int, directory: int, files: int
) -> None:
    path = tmp_path / "data"
    start(path)
    (path / ".profile").touch()
    for file in path.iterdir():
        file.chmod(0o644)
    path.chmod(was)
    start(path)
    assert modes(path) == (directory, {files})
    assert S_IMODE((path / ".profile").stat().st_mode) == 0o644


def test_directory_with_files_of_running_node_is_closed_to_other_users(tmp_path: Path) -> None:
    start(tmp_path)
    (tmp_path / "ballast").touch()
    (tmp_path / "queue-history").mkdir()
    tmp_path.chmod(0o755)
    start(tmp_path)
    assert S_IMODE(tmp_path.stat().st_mode) == 0o700


def test_directory_with_unrelated_files_keeps_its_mode(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    (tmp_path / "letters").mkdir(mode=0o755)
    start(tmp_path)
    assert modes(tmp_path) == (0o755, {0o755, 0o600})


def test_lmdb_format_ignores_environment_default(tmp_path: Path) -> None:
    path = tmp_path / "data"
    code = f"from tests.raftlog.store.test_privacy import *; start(Path({str(path)!r}))"
    environment = os.environ | {"LMDB_DEFAULT_LIB_VERSION": "1"}
    subprocess.run([sys.executable, "-c", code], env=environment, check=True, timeout=60)
    start(path)  # rejects any other format


def test_other_lmdb_format_is_rejected_with_explanation(tmp_path: Path) -> None:
    with lmdb.open(str(tmp_path / "other"), max_dbs=8, lib_version=1) as env:
        env.open_db(b"meta")
    before = (tmp_path / "other" / "data.mdb").read_bytes()
    with pytest.raises(StoreTooNew, match=r"data format 3, not 1.*LMDB_DEFAULT_LIB_VERSION"):
        start(tmp_path / "other")
    assert (tmp_path / "other" / "data.mdb").read_bytes() == before
