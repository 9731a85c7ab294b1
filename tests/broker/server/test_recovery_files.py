"""Tests for the switch to a recovered store."""

import errno
from itertools import count
from pathlib import Path

import pytest

from broker.server.markers import Marker
from broker.server.recovery import files
from raftlog.store_errors import StoreFailed

STORE = ("data.mdb", "journal")


def prepare(path: Path) -> None:
    for directory, text in ((".", "old"), ("replaced", "older"), (files.PREPARED, "new")):
        (path / directory).mkdir(parents=True, exist_ok=True)
        for name in STORE:
            (path / directory / name).write_text(text)
    Marker.OUTDATED.write(path, "")
    Marker.RECOVERY.write(path, "")


def contents(path: Path) -> set[str]:
    return {(path / name).read_text() for name in STORE}


@pytest.mark.parametrize("failing", range(7))
def test_switch_continues_after_any_failed_rename(tmp_path, monkeypatch, failing: int) -> None:
    prepare(tmp_path)
    files.commit(tmp_path)
    calls, rename = count(), Path.replace

    def fail_once(source: Path, target: Path) -> Path:
        if next(calls) == failing:
            raise OSError(errno.ENOSPC, "No space left on device")
        return rename(source, target)

    monkeypatch.setattr(Path, "replace", fail_once)
    with pytest.raises(StoreFailed, match="No data was lost"):
        files.settle(tmp_path)
    files.settle(tmp_path)
    (kept,) = files.kept_copies(tmp_path)
    assert [*map(contents, (tmp_path, kept, kept / "replaced"))] == [{"new"}, {"old"}, {"older"}]
    assert not any(marker.is_in(tmp_path) for marker in Marker)


def test_prepared_store_is_never_used_without_a_commit(tmp_path: Path) -> None:
    prepare(tmp_path)
    files.settle(tmp_path)
    assert contents(tmp_path / files.PREPARED) == {"new"}
    Marker.RECOVERY.remove(tmp_path)
    files.settle(tmp_path)
    assert contents(tmp_path) == {"old"} and not files.kept_copies(tmp_path)
