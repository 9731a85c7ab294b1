"""Tests of which stages `.ci/run` runs and what it reports, in a project with trivial targets."""

import os
import shutil
import subprocess
import sys
from contextlib import suppress

import psutil
import pytest

from tests.support.cluster import ROOT, eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="CI runs on Linux"),
]

TARGETS = {
    "venv": "venv",
    "lint": "lint",
    "imports": "imports",
    "types": "types",
    "test": "test",
    "integration": "test-integration",
    "peers": "peer-slice",
    "site": "site",
    "browser": "test-page",
}
MAKEFILE = f"""
{" ".join(TARGETS.values())}:
\t@echo $@ >>made; echo "$$PATH" >path
\t@test $@ != "$(HANGS)" || {{ echo $$$$ >new; mv new pid; exec sleep 300; }}
\t@test $@ != "$(FAILS)" || {{ echo FAILED tests/$@; exit 1; }}
"""


@pytest.fixture
def start(tmp_path):
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    (tmp_path / ".ci" / "programs.sh").write_text('PATH+=:/unpacked; test "$FAILS" != programs')
    (tmp_path / "Makefile").write_text(MAKEFILE)
    return lambda *stages, fails="", hangs="": subprocess.Popen(
        ["bash", tmp_path / ".ci" / "run", *stages],
        env={"PATH": os.environ["PATH"], "FAILS": fails, "HANGS": hangs},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def summary_of(process):
    _, summary = process.communicate(timeout=60)[0].split("=== summary ===\n")
    return dict(line.split()[:2] for line in summary.splitlines())


@pytest.mark.parametrize("failing", ["", "programs", "lint", "peers"])
def test_all_stages_run_once_and_any_failure_fails_the_run(start, tmp_path, failing):
    process = start(fails=TARGETS.get(failing, failing))
    expected = dict.fromkeys([*TARGETS, "programs", "total"], "passed")
    if failing:
        expected |= {failing: "FAILED", "total": "FAILED"}
    if failing in TARGETS:
        expected["FAILED"] = f"tests/{TARGETS[failing]}"
    assert summary_of(process) == expected
    assert process.returncode == bool(failing)
    made = (tmp_path / "made").read_text().split()
    assert sorted(made) == sorted(TARGETS.values())
    tests = [target for target in made if target.startswith("test")]
    assert tests == ["test", "test-integration", "test-page"]


def test_stage_runs_alone_with_what_it_needs(start, tmp_path):
    assert list(summary_of(start("browser"))) == ["venv", "programs", "browser", "total"]
    assert (tmp_path / "made").read_text().split() == ["venv", "site", "test-page"]
    assert (tmp_path / "path").read_text().endswith(":/unpacked\n")


def test_unknown_stage_is_rejected(start, tmp_path):
    process = start("lint", "tests")
    assert "Unknown stage 'tests'" in process.communicate(timeout=60)[0]
    assert process.returncode == 2 and not (tmp_path / "made").exists()


def test_interrupted_run_fails_and_stops_its_stages(start, tmp_path):
    process = start("lint", hangs="lint")
    eventually((tmp_path / "pid").exists, 60, "the stage to start")
    stage = psutil.Process(int((tmp_path / "pid").read_text()))
    process.terminate()
    assert summary_of(process) == {"venv": "passed", "lint": "UNFINISHED", "total": "FAILED"}
    assert process.returncode == 1
    with suppress(psutil.NoSuchProcess):  # a container may have no process that reaps orphans
        eventually(lambda: stage.status() == psutil.STATUS_ZOMBIE, 60, "the stage to stop")
