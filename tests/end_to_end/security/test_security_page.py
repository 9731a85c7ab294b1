"""The steps in docs/reference/installation.md, run as written, secure a new cluster."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from celery import Celery

from broker.client import Client
from broker.errors import AccessRefused
from tests.support.cluster import ROOT, Cluster, python_environment

BLOCK = re.compile(r"^```(\w+)\n(.*?)^```$", re.MULTILINE | re.DOTALL)

pytestmark = pytest.mark.slow


def test_documented_steps_secure_cluster(tmp_path: Path) -> None:
    """All nodes run on this machine, and n1's directory stands in for /etc/raftmq."""
    blocks = BLOCK.findall((ROOT / "docs" / "reference" / "installation.md").read_text())
    shell = [block for kind, block in blocks if kind == "sh"]
    (settings,) = (block for kind, block in blocks if kind == "ini")
    program = next(block for kind, block in blocks if kind == "python")
    cluster = Cluster(tmp_path / "cluster")
    places = {f"192.0.2.{number}": node.address for number, node in enumerate(cluster.nodes, 1)}

    def here(text: str) -> str:
        for place, address in places.items():
            text = text.replace(place, address)
        text = text.replace("/run/secrets", str(tmp_path))
        return text.replace("/etc/raftmq", str(tmp_path / "raftmq-secrets" / "n1"))

    def run(block: str) -> str:
        command = f'raftmq() {{ {sys.executable} -m broker.cli "$@"; }}\n{block}'
        done = subprocess.run(
            ["sh", "-ec", command],
            cwd=tmp_path,
            env=python_environment(HOME=str(tmp_path)),
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    files, users, on = shell
    run(files)
    assert sorted(path.name for path in (tmp_path / "raftmq-secrets" / "n3").iterdir()) == [
        *("admin.password", "ca.crt", "cluster.secret", "tls.crt", "tls.key")
    ]
    cluster.settings.update(line.split("=", 1) for line in here(settings).splitlines())
    with cluster:
        cluster.wait_ready()
        assert "app in /" in run(here(users))
        login = users.partition("raftmq user add")[0]
        said = run(here(login + on))
        assert said.startswith("security is on: clients must log in\n")
        names: dict[str, str] = {}
        exec(compile(here(program), "the program", "exec"), names)
        app: Celery = names["app"]  # type: ignore[assignment]
        sent = app.send_task("add", (1, 2), queue="numbers")
        assert sent.id in run(here(login + "raftmq queue peek numbers --json"))
        with pytest.raises(AccessRefused):
            Client(cluster.url).open()
