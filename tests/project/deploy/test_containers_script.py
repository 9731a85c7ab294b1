"""Tests that `make test-containers` fails where it cannot run."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.cluster import ROOT

UTILITIES = ("bash", "dirname", "head", "id", "mkdir", "mktemp", "rm", "tail")


@pytest.mark.parametrize("missing", ["Docker Compose", "Prometheus", "container engine"])
def test_missing_requirement_is_an_error(tmp_path: Path, missing: str) -> None:
    """The path has neither Docker nor apt-get, so the script cannot reach or install an engine."""
    for folder in ("bin", "deploy", "packages"):
        (tmp_path / folder).mkdir()
    for name in UTILITIES:
        (tmp_path / "bin" / name).symlink_to(str(shutil.which(name)))
    if missing != "Docker Compose":
        (tmp_path / "bin" / "docker-compose").touch(0o755)
    if missing != "Prometheus":
        (tmp_path / "packages" / "prometheus_1.deb").touch()
    result = subprocess.run(
        ["bash", shutil.copy(ROOT / "deploy" / "test_containers.sh", tmp_path / "deploy")],
        env={"PATH": str(tmp_path / "bin"), "RAFTMQ_CONTAINERS_DIR": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=30,
    )
    assert result.returncode == 1
    assert result.stderr.startswith("FAILED: ") and missing in result.stderr
