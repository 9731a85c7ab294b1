"""Smoke test that runs Locust headless against a real cluster for a few hundred messages."""

import json
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.cluster import ROOT, Cluster, python_environment

FILES = [str(ROOT / "benchmarks" / "load" / name) for name in ("locustfile.py", "enough.py")]
RUN_S = 180
"""Upper limit on the run time, generous enough for a busy machine."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.wait_settled()
        yield cluster


def run_locust(cluster: Cluster, *arguments: str) -> dict[str, dict[str, Any]]:
    """Run Locust with four users and return its statistics by event type."""
    command = [sys.executable, "-m", "locust", "--locustfile", ",".join(FILES)]
    command += ["--host", cluster.url, "--headless", "--json", "--loglevel", "WARNING"]
    command += ["--users", "4", "--spawn-rate", "4", "--run-time", f"{RUN_S}s", *arguments]
    done = subprocess.run(
        command,
        cwd=ROOT,
        env=python_environment(),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=RUN_S + 60,
        check=False,
    )
    assert done.returncode == 0, f"locust ended with {done.returncode}:\n{done.stderr[-3000:]}"
    return {entry["method"]: entry for entry in json.loads(done.stdout)}


@pytest.mark.slow
@pytest.mark.parametrize("through", ["kombu", "client"])
def test_users_publish_and_receive_without_failures(cluster: Cluster, through: str) -> None:
    seen = run_locust(cluster, "--through", through, "--queue", f"load-{through}")
    assert set(seen) == {"publish", "consume"}
    for kind, entry in seen.items():
        assert entry["num_failures"] == 0, f"{kind}: {entry}"
        assert entry["num_requests"] > 0, f"{kind}: {entry}"
    # Messages in flight when the users stop stay in the queue, and none is delivered twice.
    assert seen["consume"]["num_requests"] <= seen["publish"]["num_requests"] + 4
