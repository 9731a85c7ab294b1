"""Tests that the Kubernetes, Grafana and GitHub files match their official schemas.

The validators are fetched with pip and npm.
"""

import json
import shutil
import sys
from pathlib import Path

import pytest

from tests.support.cluster import ROOT
from tests.support.commands import run

pytestmark = pytest.mark.long

DASHBOARD = ROOT / "deploy" / "monitoring" / "dashboard.json"
SCHEMA = ("typescript@5", "@grafana/schema@12")
COMPILER = "--noEmit --strict --skipLibCheck --module esnext --moduleResolution bundler"


def test_manifest_matches_kubernetes_schema(tmp_path: Path) -> None:
    run(sys.executable, "-m", "venv", tmp_path, cwd=tmp_path)
    run(tmp_path / "bin" / "pip", "install", "--quiet", "kubernetes-validate", cwd=tmp_path)
    manifest = ROOT / "deploy" / "kubernetes.yaml"
    said = run(tmp_path / "bin" / "kubernetes-validate", "--strict", manifest, cwd=tmp_path)
    assert "statefulset/raftmq" in said


def test_workflows_match_github_schema(tmp_path: Path) -> None:
    run(sys.executable, "-m", "venv", tmp_path, cwd=tmp_path)
    run(tmp_path / "bin" / "pip", "install", "--quiet", "check-jsonschema", cwd=tmp_path)
    schema = ("--builtin-schema", "vendor.github-workflows")
    workflows = sorted((ROOT / ".github" / "workflows").glob("*.yml"))
    assert "ok" in run(tmp_path / "bin" / "check-jsonschema", *schema, *workflows, cwd=tmp_path)


@pytest.mark.skipif(not shutil.which("npm"), reason="needs npm")
def test_dashboard_matches_grafana_schema(tmp_path: Path) -> None:
    run("npm", "install", "--silent", *SCHEMA, cwd=tmp_path)
    # TypeScript requires enum member names, whereas the JSON has their values.
    text = json.dumps(json.loads(DASHBOARD.read_text())).replace('"absolute"', "Mode.Absolute")
    (tmp_path / "dashboard.ts").write_text(
        'import { ThresholdsMode as Mode, type Dashboard } from "@grafana/schema";\n'
        f"export const dashboard: Dashboard = {text};\n"
    )
    run("node_modules/.bin/tsc", *COMPILER.split(), "dashboard.ts", cwd=tmp_path)
