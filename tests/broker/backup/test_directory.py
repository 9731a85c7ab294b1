"""Tests of the retention of dated backups."""

from broker.backup.directory import BackupDirectory


def add(path, *stamps, keep=2):
    """Add backups dated in January, and return the day and hour of those that remain."""
    for stamp in stamps:
        file = path / f"n1-202701{stamp}0000Z.backup"
        file.touch()
        for old in BackupDirectory(path, "n1").expired(file, keep):
            old.unlink()
    return sorted(file.name[9:14] for file in path.iterdir())


def test_many_runs_in_one_day_displace_no_older_day(tmp_path):
    assert add(tmp_path, "01T03", "02T03", "03T03") == ["02T03", "03T03"]
    reboots = (f"03T{hour}" for hour in range(10, 24))
    assert add(tmp_path, *reboots) == ["02T03", "03T03", "03T22", "03T23"]


def test_days_without_backups_do_not_count(tmp_path):
    assert add(tmp_path, "01T03", "30T03", "30T04") == ["01T03", "30T03", "30T04"]


def test_new_backup_is_kept_when_the_clock_was_set_back(tmp_path):
    assert add(tmp_path, "20T03", "01T03", keep=1) == ["01T03", "20T03"]


def test_other_files_never_expire(tmp_path):
    for name in ("1.backup", "n1-1-20200101T030000Z.backup", "n1-20200101T030000Z.backup.gpg"):
        (tmp_path / name).touch()
    (tmp_path / "n1-20200101T030000Z.backup").mkdir()
    assert len(add(tmp_path, "01T03", "02T03", keep=1)) == 5
