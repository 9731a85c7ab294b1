"""Tests that a failed test fails the build, and that releases require the tests to pass."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.support.cluster import ROOT, python_environment

WORKFLOWS = ROOT / ".github" / "workflows"
FAILS_ONCE = """
from pathlib import Path

import pytest


@pytest.mark.parametrize("phase", [pytest.param("serial", marks=pytest.mark.timing), "parallel"])
def test_fails_once(phase):
    log = Path(__file__).with_name("runs")
    with log.open("a") as file:
        print(phase, file=file)
    assert phase != {failing!r} or log.read_text().count(phase) > 1
"""


def make_test(tests: Path) -> subprocess.CompletedProcess[str]:
    # With --old-file, make uses this environment as it is and installs nothing.
    make = ["make", f"--old-file={sys.prefix}/.installed", f"BIN={Path(sys.executable).parent}"]
    return subprocess.run(
        [*make, "test", f"VENV={sys.prefix}", f"TESTS={tests}", "AT_ONCE=0"],
        cwd=ROOT,
        env=python_environment(MAKEFLAGS="", PYTEST_ADDOPTS=""),
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.slow
def test_make_test_passes_without_timing_tests(tmp_path: Path) -> None:
    (tmp_path / "test_plain.py").write_text("def test_passes(): pass")
    done = make_test(tmp_path)
    assert done.returncode == 0 and "1 passed" in done.stdout, done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("failing", "runs"), [("parallel", ["parallel"]), ("serial", ["parallel", "serial"])]
)
def test_make_test_fails_if_test_fails_once(tmp_path: Path, failing: str, runs: list[str]) -> None:
    (tmp_path / "test_flaky.py").write_text(FAILS_ONCE.format(failing=failing))
    done = make_test(tmp_path)
    assert done.returncode != 0 and "1 failed" in done.stdout, done.stdout + done.stderr
    assert (tmp_path / "runs").read_text().split() == runs


def test_no_build_file_reruns_failures() -> None:
    files = [ROOT / "Makefile", ROOT / "setup.cfg", *ROOT.glob(".ci/*"), *WORKFLOWS.glob("*.yml")]
    rerun = re.compile(r"--last-failed|--lf\b|--reruns|rerunfailures|continue-on-error")
    assert [file.name for file in files if rerun.search(file.read_text())] == []


def test_workflows_test_pull_requests_and_releases() -> None:
    workflows = {file.name: yaml.safe_load(file.read_text()) for file in WORKFLOWS.glob("*.yml")}
    test = workflows.pop("test.yml")
    assert {"pull_request", "workflow_call"} <= set(test[True])  # YAML reads the key `on` as true
    assert {"run": ".ci/run"} in test["jobs"]["test"]["steps"]
    assert workflows
    for name, workflow in workflows.items():
        jobs = workflow["jobs"]
        assert jobs["test"]["uses"] == "./.github/workflows/test.yml", name
        assert [job for job in jobs if "needs" not in jobs[job]] == ["test"], name
