"""Tests that pull requests and releases require the tests to pass."""

from __future__ import annotations

import re

import yaml

from tests.support.cluster import ROOT

WORKFLOWS = ROOT / ".github" / "workflows"


def test_workflows_test_pull_requests_and_releases() -> None:
    workflows = {file.name: yaml.safe_load(file.read_text()) for file in WORKFLOWS.glob("*.yml")}
    test = workflows.pop("test.yml")
    assert {"pull_request", "workflow_call"} <= set(test[True])  # YAML reads the key `on` as true
    assert {"run": ".ci/run"} in test["jobs"]["test"]["steps"]
    assert workflows
    for name, workflow in workflows.items():
        jobs = workflow["jobs"]
        assert jobs["test"]["uses"] == "./.github/workflows/test.yml", name
        assert [job for job in jobs if "needs" not in jobs[job]] == ["test"], name


def test_workflow_covers_oldest_and_newest_python():
    supported = re.findall(r"Python :: (3\.\d+)", (ROOT / "setup.cfg").read_text())
    job = yaml.safe_load((WORKFLOWS / "test.yml").read_text())["jobs"]["test"]
    assert job["strategy"]["matrix"]["python"] == [supported[0], supported[-1]]
