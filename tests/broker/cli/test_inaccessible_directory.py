"""Tests for running `raftmq` as a user who cannot access the current directory."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

# Root can access any directory, so the program drops its privileges after its imports.
PROGRAM = """
import os
from pathlib import Path
from broker.cli import environment

os.chmod(".", 0)
if os.geteuid() == 0:
    os.seteuid(65534)
environment.load_env_file(Path(".env"))
print(environment._load().values)
"""


def test_default_env_file_in_inaccessible_directory_counts_as_absent(tmp_path):
    (tmp_path / ".env").write_text("RAFTMQ_NAME=n1\n")
    variables = {name: value for name, value in os.environ.items() if name != "RAFTMQ_ENV_FILE"}
    try:
        ran = subprocess.run(
            [sys.executable, "-c", PROGRAM],
            cwd=tmp_path,
            env=variables,
            capture_output=True,
            text=True,
            check=False,
        )
    finally:
        tmp_path.chmod(0o700)
    assert (ran.stderr, ran.stdout) == ("", "{}\n")
