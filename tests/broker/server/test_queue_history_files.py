"""Tests for saving the queue history: restarts, damaged files and a full disk."""

import shutil
from pathlib import Path

import pytest

from broker.server.queue_history_files import FOLDER, IDLE_SLICES_MAX, QueueHistoryFiles
from broker.services.queues.history.tiers import HistoryTiers
from tests.broker.services.queues.history.samples import DAY_MS, HOUR_MS, read, sample


def start(
    folder: Path, now_ms: int = 30 * DAY_MS, *, has_space: bool = True
) -> tuple[HistoryTiers, QueueHistoryFiles]:
    history = HistoryTiers(2)
    files = QueueHistoryFiles(folder, history, lambda: has_space)
    files.load(now_ms)
    return history, files


def saved_starts(folder: Path, now_ms: int = DAY_MS) -> list[int]:
    return [each.start_ms for each in start(folder, now_ms)[0].tiers[0].closed]


@pytest.mark.slow
def test_restart_restores_all_resolutions_and_old_files_are_deleted(tmp_path: Path) -> None:
    history, files = start(tmp_path)
    end_ms = 10 * DAY_MS + 1_000_000
    for at_ms in range(0, end_ms, 900_000):
        history.add(sample(at_ms, at_ms // 1000 + 1, 1))
        files.save()
    restored, _ = start(tmp_path)
    for before, after in zip(history.tiers, restored.tiers, strict=True):
        assert after.closed[-len(before.closed) :] == before.closed
        assert after.open == before.open
        assert len(after.closed) <= len(before.closed) * 7 / 6 + 1


def test_long_downtime_loses_no_peak(tmp_path: Path) -> None:
    history, files = start(tmp_path)
    history.add(sample(0, 77))
    files.close()
    history, _ = start(tmp_path, 3 * DAY_MS)
    history.add(sample(3 * DAY_MS))
    assert read(history, 0, HOUR_MS, HOUR_MS)[0].ready_max == 77


def test_idle_slices_are_written_in_batches_and_on_shutdown(tmp_path: Path) -> None:
    history, files = start(tmp_path)
    for number in range(IDLE_SLICES_MAX + 1):
        assert (tmp_path / FOLDER).exists() == (number == IDLE_SLICES_MAX)
        history.add(sample(10_000 * number))
        files.save()
    assert len(saved_starts(tmp_path)) == IDLE_SLICES_MAX
    files.close()
    assert len(saved_starts(tmp_path)) == IDLE_SLICES_MAX + 1


@pytest.mark.parametrize("damage", [b"", b"\xff", bytes(4096)], ids=["torn", "changed", "zeroed"])
def test_damaged_record_loses_only_rest_of_its_file(tmp_path: Path, damage: bytes) -> None:
    history, files = start(tmp_path)
    history.add(sample(0, 1))
    history.add(sample(10_000, 1))
    files.save()
    (path,) = (tmp_path / FOLDER).iterdir()
    data = path.read_bytes()
    path.write_bytes(data[: len(data) // 2 if len(damage) > 1 else -1] + damage)
    history, files = start(tmp_path)
    history.add(sample(20_000, 1))
    files.save()
    assert saved_starts(tmp_path) == [0, 20_000]
    assert saved_starts(tmp_path, now_ms=5000) == [0]


def test_nothing_is_written_while_disk_space_is_low(tmp_path: Path) -> None:
    history, files = start(tmp_path, has_space=False)
    history.add(sample(0, 1))
    files.close()
    assert list(tmp_path.iterdir()) == []


def test_failed_write_is_logged_once_and_repeated(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    history, files = start(tmp_path)
    (tmp_path / FOLDER / "10000-0").mkdir(parents=True)  # makes the file unwritable
    for at_ms in (0, 10_000):
        history.add(sample(at_ms, 1))
        files.save()
    assert caplog.text.count("cannot save the queue history") == 1
    assert saved_starts(tmp_path) == []
    shutil.rmtree(tmp_path / FOLDER)
    files.save()
    assert saved_starts(tmp_path) == [0, 10_000]


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs /dev/full")
def test_saving_continues_in_new_file_after_disk_was_full(tmp_path: Path) -> None:
    history, files = start(tmp_path)
    history.add(sample(0, 1))
    files.save()
    (path,) = (tmp_path / FOLDER).iterdir()
    path.unlink()
    path.symlink_to("/dev/full")
    history.add(sample(10_000, 1))
    files.save()
    files.save()
    path.unlink()
    assert saved_starts(tmp_path) == [10_000]
