"""Tests what a type checker infers for async tasks and their helpers."""

import subprocess
import sys

import pytest

from tests.support.cluster import ROOT, python_environment

pytestmark = pytest.mark.slow

PROGRAM = """
from collections.abc import AsyncIterator

from typing_extensions import assert_type

from raftmq import async_task
from raftmq.aio import resource, run_sync

@resource
async def client() -> AsyncIterator[bytes]:
    yield b""

@async_task
async def fetch(url: str, *, retries: int = 0) -> float:
    assert_type(await client(), bytes)
    assert_type(await run_sync(url.split, ","), list[str])
    await run_sync(url.split, 1)  # type: ignore[arg-type]
    return 1.0

assert_type(fetch("", retries=1), float)
fetch(1)  # type: ignore[arg-type]
fetch("", retry=1)  # type: ignore[call-arg]
async_task(len)  # type: ignore[arg-type]
"""


def test_mypy_sees_parameters_and_return_types(tmp_path):
    """In strict mode, each `type: ignore` is an error unless mypy rejects its line."""
    pytest.importorskip("mypy")
    options = "--config-file=", "--strict", "--follow-imports=silent", f"--cache-dir={tmp_path}"
    command = [sys.executable, "-m", "mypy", *options, "-c", PROGRAM]
    subprocess.run(command, cwd=ROOT, env=python_environment(), check=True)
