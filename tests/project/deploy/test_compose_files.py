"""Tests that the Compose files work with old and new versions of Docker Compose."""

import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.cluster import ROOT, free_port
from tests.support.commands import raftmq

ADAPT = re.compile(r"^# +(sed .* >deploy/compose\.old\.yaml)$", re.MULTILINE)


def test_documented_sed_command_adapts_file_to_older_compose(tmp_path: Path) -> None:
    """Before Compose 2.24, `env_file` must be a list of file names."""
    text = (ROOT / "deploy" / "compose.yaml").read_text()
    (tmp_path / "deploy").mkdir()
    (tmp_path / "deploy" / "compose.yaml").write_text(text)
    (command,) = ADAPT.findall(text)
    subprocess.run(["sh", "-ec", command], cwd=tmp_path, check=True, timeout=30)
    new: dict[str, Any] = yaml.safe_load(text)
    old = yaml.safe_load((tmp_path / "deploy" / "compose.old.yaml").read_text())
    for node in ("n1", "n2", "n3"):
        assert new["services"][node].pop("env_file") == [{"path": ".env", "required": False}]
        assert old["services"][node].pop("env_file") == [".env"]
    del new["x-node"], old["x-node"]
    assert old == new


def test_secure_file_does_not_use_env_file() -> None:
    secure = yaml.safe_load((ROOT / "deploy" / "compose.secure.yaml").read_text())
    assert all("env_file" not in service for service in secure["services"].values())


@pytest.mark.parametrize("file", ["compose.yaml", "compose.secure.yaml"])
def test_image_is_built_once_and_never_pulled(file: str) -> None:
    services = yaml.safe_load((ROOT / "deploy" / file).read_text())["services"]
    assert [name for name, service in services.items() if "build" in service] == ["n1"]
    images = {(service["image"], service.get("pull_policy")) for service in services.values()}
    assert images == {("${RAFTMQ_IMAGE:-raftmq:latest}", "never")}


@pytest.mark.slow
def test_image_needs_security_except_in_loopback_compose_file(tmp_path):
    image = dict(re.findall(r"(RAFTMQ_\w*HOST)=(\S+)", (ROOT / "deploy/Dockerfile").read_text()))
    text = re.sub(r"\$\{\w+:-(.*?)\}", r"\1", (ROOT / "deploy/compose.yaml").read_text())
    services = yaml.safe_load(text)["services"]
    ports = [port for each in services.values() for port in each.get("ports", ())]
    assert {port.split(":")[0] for port in ports} == {"127.0.0.1"}
    words = ("node", "--check", "--port", free_port(), "--http-port", free_port())
    peer_port = str(free_port())
    image["RAFTMQ_PEER_PORT"] = peer_port
    own = {k: str(v).replace("7651", peer_port) for k, v in services["n1"]["environment"].items()}
    assert raftmq(*words, cwd=tmp_path, **image).returncode == 2
    assert raftmq(*words, cwd=tmp_path, **image, **own).returncode == 0
