"""Runs the workflows of one seed. `make chaos NAME=workflows` runs more of them."""

import subprocess
import sys
from dataclasses import replace

import pytest

from tests.chaos.workflows.options import ACKS, FAULT_NAMES, Options
from tests.chaos.workflows.run import run
from tests.support.cluster import ROOT, python_environment
from tests.support.long_variants import long_case, long_cases

pytestmark = pytest.mark.slow

SHORT = Options(
    nodes=1, workflows=36, acks="safe", faults=tuple(each for each in FAULT_NAMES if each != "node")
)
"""A worker that dies with its node is waited for much longer than any other."""


@pytest.mark.timeout(600)
def test_fault_repeats_only_the_runs_that_it_hits(tmp_path):
    report = run(tmp_path, replace(SHORT, cancels=0.3))
    print("\n".join(report.lines()))
    assert not report.violations
    assert report.work["resends"] == 10
    assert {"succeeded", "failed", "canceled"} <= report.states.keys()
    assert {"before publish", "after publish", "after store"} <= report.points.keys()


@pytest.mark.timeout(600)
def test_retrying_kept_tasks_completes_workflows_with_stock_settings(tmp_path):
    report = run(tmp_path, replace(SHORT, acks="stock", workflows=24))
    print("\n".join(report.lines()))
    assert not report.violations
    assert report.work["retried workflows"] >= 3


@pytest.mark.parametrize("acks", long_cases(ACKS))
@pytest.mark.parametrize(
    "options",
    [
        Options(),
        replace(SHORT, pool="threads", faults=("all",)),
        replace(SHORT, pool="gevent", faults=("all",)),
        replace(SHORT, backend="redis"),
        replace(SHORT, backend="django"),
    ],
    ids=["nodes", "threads", "gevent", "redis", "django"],
)
def test_each_acknowledgement_mode_passes(options, acks):
    run_command(replace(options, acks=acks))


@pytest.mark.parametrize("cancels", long_cases([0, 0.5]))
@pytest.mark.parametrize(
    "results", [{}, {"backend": "redis"}, {"results": "ignored"}], ids=["own", "redis", "ignored"]
)
def test_300_workflows_are_watched_and_canceled(results, cancels):
    """Without faults, the judge knows each status exactly. No cut may excuse a late start."""
    faults = ("process", "worker", "node") if cancels else ("none",)
    run_command(Options(workflows=300, faults=faults, cancels=cancels, **results))


@pytest.mark.parametrize(
    "options",
    [
        long_case(replace(SHORT, old_workers=1)),
        long_case(replace(SHORT, old_workers=1, upgrade="held")),
        long_case(Options(workflows=300, broker="redis", backend="redis", faults=("none",))),
    ],
    ids=["old workers", "held", "model on redis"],
)
def test_reported_command_passes(options):
    run_command(options)


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("pool", "tasks"),
    [("threads", "sync"), long_case("gevent", "sync"), long_case("threads", "async")],
)
def test_full_pool_of_200_slots_passes_through_a_node_failure(tmp_path, pool, tasks):
    options = Options(workflows=200, slots=200, pool=pool, tasks=tasks, faults=("node",))
    report = run(tmp_path, options)
    print("\n".join(report.lines()))
    assert not report.violations
    assert report.faults["node"]


@pytest.mark.parametrize("pool", long_cases(["prefork", "threads"]))
def test_async_steps_pass(pool):
    run_command(replace(SHORT, tasks="async", pool=pool, faults=("all",)))


def run_command(options):
    """Runs in a process of its own, because Django can be configured only once."""
    _, *words = options.command().split()
    subprocess.run([sys.executable, *words], cwd=ROOT, env=python_environment(), check=True)
