"""Tests that a restarting node imports only what it needs to vote and serve clients."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

LATER = ("aiohttp", "broker.client", "broker.http.app")


def test_node_startup_does_not_import_http_modules() -> None:
    program = (
        f"import sys, broker.cli, broker.server.node; print(*(set(sys.modules) & {set(LATER)}))"
    )
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (ran.stdout.strip(), ran.stderr) == ("", "")
