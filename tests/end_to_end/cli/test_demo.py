"""Tests that the output and exit code of `raftmq demo` are accurate."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from broker.cli.dev.demo import ConfirmGaps
from tests.support.cluster import python_environment

TASKS = 300

pytestmark = pytest.mark.slow


@pytest.mark.smoke
def test_demo_loses_no_task_and_runs_none_twice(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "broker.cli", "demo", "--tasks", str(TASKS)],
        cwd=tmp_path,
        env=python_environment(),
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    table = dict(re.findall(r"^(\S.*?)  +(\S+)$", done.stdout, re.MULTILINE))
    assert table["sent and confirmed"] == str(TASKS)
    assert table["executed"] == str(TASKS)
    assert table["lost"] == table["executed twice"] == "0"
    assert int(table["longest gap between confirms, ms"]) > 0
    assert re.search(r"^n\d rejoined and caught up +yes$", done.stdout, re.MULTILINE)
    assert "kill -9" in done.stdout


def test_longest_pause_is_measured_between_confirms() -> None:
    pauses = ConfirmGaps()
    for now_s in (10.0, 10.5, 13.5, 13.6):
        pauses.confirmed(now_s)
    assert (pauses.count, pauses.longest_s) == (4, 3.0)
    pauses.begin(20.0)  # waiting for a worker's first task does not count as a pause
    pauses.confirmed(20.5)
    assert (pauses.count, pauses.longest_s) == (5, 3.0)
