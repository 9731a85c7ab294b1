"""Runs the workflows of one seed. `make chaos NAME=workflows` runs more of them."""

import subprocess
import sys
from dataclasses import replace

import pytest

from tests.chaos.workflows.options import FAULT_NAMES, Options
from tests.chaos.workflows.run import run
from tests.support.cluster import ROOT, python_environment
from tests.support.long_variants import long_case, long_cases

pytestmark = pytest.mark.slow

SHORT = Options(nodes=1, workflows=36, faults=tuple(each for each in FAULT_NAMES if each != "node"))
"""A worker that dies with its node is waited for much longer than any other."""


@pytest.mark.timeout(600)
def test_fault_repeats_only_the_runs_that_it_hits(tmp_path):
    report = run(tmp_path, SHORT)
    print("\n".join(report.lines()))
    assert not report.violations
    assert report.work["resends"] == 10
    assert {"before publish", "after publish", "after store"} <= report.points.keys()


@pytest.mark.parametrize(
    "options",
    [
        long_case(Options()),
        long_case(replace(SHORT, pool="threads", faults=("all",))),
        long_case(replace(SHORT, pool="gevent", faults=("all",))),
        long_case(replace(SHORT, backend="redis")),
        long_case(replace(SHORT, backend="django")),
        long_case(replace(SHORT, old_workers=1)),
        long_case(replace(SHORT, old_workers=1, upgrade="held")),
        long_case(Options(workflows=300, broker="redis", backend="redis", faults=("none",))),
    ],
    ids=["nodes", "threads", "gevent", "redis", "django", "old workers", "held", "model on redis"],
)
def test_reported_command_passes(options):
    run_command(options)


@pytest.mark.parametrize("pool", long_cases(["prefork", "threads"]))
def test_async_steps_pass(pool):
    run_command(replace(SHORT, tasks="async", pool=pool, faults=("all",)))


def run_command(options):
    """Runs in a process of its own, because Django can be configured only once."""
    _, *words = options.command().split()
    subprocess.run([sys.executable, *words], cwd=ROOT, env=python_environment(), check=True)
