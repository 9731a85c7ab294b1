"""Tests for child processes that exit with the command that started them."""

import subprocess

import pytest

from broker.cli.dev.child_program import child_program, lifeline

pytestmark = pytest.mark.slow


def test_child_wrapper_adds_nothing_to_stderr() -> None:
    words = child_program("platform", "--terse")
    done = subprocess.run(words, stdin=lifeline(), capture_output=True, text=True, timeout=30)
    assert done.returncode == 0
    assert done.stdout.strip()
    assert done.stderr == ""
