"""Runs the README's commands as they are written, apart from ports and the repository's URL."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from tests.support.cluster import ROOT, Cluster, die_with_parent, python_environment

pytestmark = pytest.mark.slow

README = (ROOT / "README.md").read_text()


def command(start):
    (line,) = re.findall(rf"^    ({start} .*)$", README, re.MULTILINE)
    return shlex.split(line)


@pytest.mark.smoke
@pytest.mark.timing
def test_readme_example_prints_the_sum(tmp_path):
    (source,) = re.findall(r"```python\n(.*?)```", README, re.DOTALL)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    terminal = {"cwd": tmp_path, "env": python_environment(PATH=path)}
    with Cluster(tmp_path) as cluster:
        cluster.wait_ready()
        (tmp_path / "tasks.py").write_text(source.replace("127.0.0.1", cluster.nodes[0].address))
        with subprocess.Popen(command("celery"), preexec_fn=die_with_parent, **terminal) as worker:
            try:
                cluster.queue("celery", timeout_s=60)
                assert subprocess.check_output(command("python"), **terminal) == b"5\n"
            finally:
                worker.terminate()


@pytest.mark.smoke
def test_every_node_serves_the_dashboard(calm_cluster):
    for node in calm_cluster.nodes:
        with urlopen(Request(node.http_url, headers={"Accept": "text/html"}), timeout=30) as page:
            assert page.read() == (ROOT / "broker" / "dashboard" / "index.html").read_bytes()


@pytest.mark.long
@pytest.mark.timeout(900)
def test_demo_runs_from_git_url(tmp_path):
    subprocess.run([sys.executable, "-m", "pip", "install", "--target", tmp_path, "uv"], check=True)
    (line,) = re.findall(r"`(uvx .*?)`", README)
    program, *arguments = line.replace("URL", ROOT.as_uri()).split()
    environment = python_environment(UV_PYTHON=sys.executable, UV_NO_CACHE="1", PYTHONPATH="")
    output = subprocess.check_output(
        [tmp_path / "bin" / program, *arguments], cwd=tmp_path, env=environment, text=True
    )
    assert re.search(r"^\s*lost +0$", output, re.MULTILINE), output
