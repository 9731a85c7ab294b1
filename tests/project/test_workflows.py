"""Tests that pull requests and releases require the tests to pass."""

import re

import yaml

from tests.support.cluster import ROOT

WORKFLOWS = ROOT / ".github" / "workflows"


def test_workflows_test_pull_requests_and_releases() -> None:
    workflows = {file.name: yaml.safe_load(file.read_text()) for file in WORKFLOWS.glob("*.yml")}
    test = workflows.pop("test.yml")
    assert {"pull_request", "workflow_call"} <= set(test[True])  # YAML reads the key `on` as true
    assert {"run": ".ci/run ${{ matrix.stages }}"} in test["jobs"]["test"]["steps"]
    assert "workflow_call" in workflows.pop("deployment.yml")[True]
    assert "schedule" in workflows.pop("addons.yml")[True]
    assert workflows
    for name, workflow in workflows.items():
        jobs = workflow["jobs"]
        checks = ["test", "deployment"]
        for check in checks:
            assert jobs.pop(check)["uses"] == f"./.github/workflows/{check}.yml", name
        assert all(job["needs"] in (checks, *jobs) for job in jobs.values()), name


def test_deployment_workflow_runs_documented_commands() -> None:
    page = (ROOT / "docs" / "internals" / "releasing.md").read_text()
    jobs = yaml.safe_load((WORKFLOWS / "deployment.yml").read_text())["jobs"]
    for name in ("containers", "kubernetes"):
        commands = [step["run"] for step in jobs[name]["steps"] if "run" in step]
        assert commands[-1].startswith(f"make test-{name} ")
        assert "\n    ".join(commands) in page


def test_parallel_jobs_run_every_stage():
    stages = re.search(r"STAGES=\((.*)\)", (ROOT / ".ci" / "run").read_text())[1].split()
    job = yaml.safe_load((WORKFLOWS / "test.yml").read_text())["jobs"]["test"]
    run = " ".join(job["strategy"]["matrix"]["stages"]).split()
    assert sorted([*run, "venv", "programs"]) == sorted(stages)
