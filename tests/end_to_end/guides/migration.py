"""Helpers for running the steps of docs/guides/migrating.md against local servers."""

import re
import subprocess
import sys

from tests.support.celery_app import URL
from tests.support.cluster import ROOT, Cluster, python_environment

COMMAND_S = 60.0
RUN_S = 60.0
GUIDE = (ROOT / "docs" / "guides" / "migrating.md").read_text()


def local(text: str, old: str, new: str) -> str:
    """Replace the guide's sample addresses with those of the test, so that none is contacted."""
    text = re.sub(r"raftmq://[^\s\"]+", old, text)
    text = re.sub(r"redis://[^\s\"]+", new, text)
    assert "example" not in text
    return text


def run(*words: str, url: str) -> None:
    """Run a Python program to completion in the application's environment."""
    done = subprocess.run(
        [sys.executable, *words],
        cwd=ROOT,
        env=python_environment(**{URL: url}),
        capture_output=True,
        text=True,
        timeout=COMMAND_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def left(cluster: Cluster) -> int:
    """Count the tasks that are still in RaftMQ."""
    queue = cluster.queue("celery")
    return queue.ready + queue.checked_out + queue.scheduled
