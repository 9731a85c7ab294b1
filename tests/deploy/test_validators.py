"""Kubernetes, Grafana and GitHub know each field of what is made for them, by their own schemas.

These are fetched with pip and npm.
"""

from __future__ import annotations

import json
import shutil
import sys
from pathlib import Path

import pytest

from tests.end_to_end.test_generated_clients import run
from tests.support.cluster import ROOT

pytestmark = pytest.mark.long

DASHBOARD = ROOT / "deploy" / "monitoring" / "dashboard.json"
SCHEMA = ("typescript@5", "@grafana/schema@12")
COMPILER = "--noEmit --strict --skipLibCheck --module esnext --moduleResolution bundler"


def test_kubernetes_takes_the_manifest(tmp_path: Path) -> None:
    run(sys.executable, "-m", "venv", tmp_path, cwd=tmp_path)
    run(tmp_path / "bin" / "pip", "install", "--quiet", "kubernetes-validate", cwd=tmp_path)
    manifest = ROOT / "deploy" / "kubernetes.yaml"
    said = run(tmp_path / "bin" / "kubernetes-validate", "--strict", manifest, cwd=tmp_path)
    assert "statefulset/raftmq" in said


def test_github_knows_the_workflows(tmp_path: Path) -> None:
    run(sys.executable, "-m", "venv", tmp_path, cwd=tmp_path)
    run(tmp_path / "bin" / "pip", "install", "--quiet", "check-jsonschema", cwd=tmp_path)
    schema = ("--builtin-schema", "vendor.github-workflows")
    workflows = sorted((ROOT / ".github" / "workflows").glob("*.yml"))
    assert "ok" in run(tmp_path / "bin" / "check-jsonschema", *schema, *workflows, cwd=tmp_path)


@pytest.mark.skipif(not shutil.which("npm"), reason="needs npm")
def test_grafana_knows_the_dashboard(tmp_path: Path) -> None:
    run("npm", "install", "--silent", *SCHEMA, cwd=tmp_path)
    # TypeScript wants the names of an enumeration, and JSON has its values.
    text = json.dumps(json.loads(DASHBOARD.read_text())).replace('"absolute"', "Mode.Absolute")
    (tmp_path / "dashboard.ts").write_text(
        'import { ThresholdsMode as Mode, type Dashboard } from "@grafana/schema";\n'
        f"export const dashboard: Dashboard = {text};\n"
    )
    run("node_modules/.bin/tsc", *COMPILER.split(), "dashboard.ts", cwd=tmp_path)
