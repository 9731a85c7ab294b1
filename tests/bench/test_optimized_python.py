"""Tests for running benchmarks with another Python that shares this environment's packages."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.bench.optimized_python import check_same_python, environment_of, missing_requirements
from tests.support.cluster import ROOT


def test_new_environment_shares_installed_packages(tmp_path: Path) -> None:
    python = environment_of(sys.executable, tmp_path / "other")
    program = "import sys, celery, lmdb, zmq, tests.bench.optimized_python as m; print(sys.prefix)"
    done = subprocess.run(
        [python, "-c", program], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert done.stdout.strip() == str(tmp_path / "other"), done.stderr


def test_missing_requirements_depend_on_python_version(tmp_path: Path) -> None:
    def install(name: str, *needs: str) -> None:
        (folder := tmp_path / f"{name}-1.dist-info").mkdir()
        lines = [f"Name: {name}", "Version: 1", *(f"Requires-Dist: {each}" for each in needs)]
        (folder / "METADATA").write_text("\n".join(lines))

    early = "python_full_version < '3.11.3'"
    install("redis", f"async-timeout>=4; {early}", f"other; {early} and extra == 'more'")
    assert missing_requirements("3.11.2", [str(tmp_path)]) == ["async-timeout>=4"]
    assert missing_requirements("3.11.7", [str(tmp_path)]) == []
    install("async_timeout")
    assert missing_requirements("3.11.2", [str(tmp_path)]) == []


def test_check_same_python_rejects_other_executable() -> None:
    check_same_python([os.getpid()])
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as other, pytest.raises(AssertionError):
        check_same_python([other.pid])
