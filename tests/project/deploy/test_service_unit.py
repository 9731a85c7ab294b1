"""Tests that the systemd units are valid, sandbox the node and schedule its backups."""

import re
import shutil
import subprocess
from datetime import date, datetime, time, timedelta
from pathlib import Path
from zoneinfo import ZoneInfo, available_timezones

import pytest

from broker.installation.layout import UNITS
from tests.support.cluster import ROOT

UNIT = ROOT / "deploy" / "raftmq.service"
TIMER = UNIT.with_name("raftmq-backup.timer")


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd")
def test_unit_meets_systemd_security_threshold() -> None:
    done = subprocess.run(
        ["systemd-analyze", "security", "--offline=yes", "--threshold=20", str(UNIT)],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stdout[-500:] + done.stderr


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd")
@pytest.mark.parametrize("name", UNITS)
def test_unit_passes_systemd_verify(tmp_path: Path, name: str) -> None:
    # `systemd-analyze verify` requires the executables to exist.
    for each in UNIT.parent.glob("raftmq*.*"):
        text = re.sub(r"^(Exec\w+=)\S+", r"\1/bin/true", each.read_text(), flags=re.MULTILINE)
        (tmp_path / each.name).write_text(text)
    unit = tmp_path / name
    done = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", str(unit)],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    about_it = [line for line in done.stderr.splitlines() if name in line]
    assert (done.returncode, about_it) == (0, [])


def test_unit_restarts_a_failed_node_unless_it_needs_an_operator() -> None:
    unit, service = (set(part.splitlines()) for part in UNIT.read_text().split("[Service]"))
    assert "StartLimitIntervalSec=0" in unit
    assert {"Restart=on-failure", "RestartPreventExitStatus=2"} <= service


def test_backup_time_occurs_once_a_day_in_every_time_zone() -> None:
    [clock] = re.findall(r"^OnCalendar=(.*)", TIMER.read_text(), flags=re.MULTILINE)
    first = datetime.combine(date.today(), time.fromisoformat(clock))
    runs = [first + timedelta(days) for days in range(366)]
    # The two folds of a time differ only if the clocks skip or repeat it.
    folds = [(run, run.replace(fold=1)) for run in runs]
    zones = map(ZoneInfo, available_timezones())
    assert not [z for z in zones if any(z.utcoffset(a) != z.utcoffset(b) for a, b in folds)]
