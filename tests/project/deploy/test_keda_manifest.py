"""Tests that the query and the user in `deploy/keda.yaml` work against a real node."""

import json
import re
import shlex
import ssl
import subprocess
import sys
import urllib.error
import urllib.request
from base64 import b64encode
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
import yaml

from broker.client import Client
from tests.support.certificates import PASSWORD, Authority, secured_by
from tests.support.cluster import ROOT, Cluster, eventually, python_environment

TEXT = (ROOT / "deploy" / "keda.yaml").read_text()
OBJECTS: dict[str, dict[str, Any]] = {each["kind"]: each for each in yaml.safe_load_all(TEXT)}
(TRIGGER,) = OBJECTS["ScaledObject"]["spec"]["triggers"]


def test_manifest_references_are_consistent() -> None:
    login = OBJECTS["TriggerAuthentication"]
    assert TRIGGER["authenticationRef"]["name"] == login["metadata"]["name"]
    secret = re.search(r"create secret generic (\S+)", TEXT)
    assert secret is not None
    assert {each["name"] for each in login["spec"]["secretTargetRef"]} == {secret[1]}
    assert all(isinstance(value, str) for value in TRIGGER["metadata"].values())  # required by KEDA


def test_trigger_url_matches_service_and_port() -> None:
    url = urlsplit(TRIGGER["metadata"]["url"])
    nodes = list(yaml.safe_load_all((ROOT / "deploy" / "kubernetes.yaml").read_text()))
    services = {each["metadata"]["name"]: each for each in nodes if each["kind"] == "Service"}
    ports = services[str(url.hostname).split(".")[0]]["spec"]["ports"]
    assert url.port in {port["port"] for port in ports}


@pytest.mark.slow
def test_trigger_url_returns_task_count(tmp_path: Path) -> None:
    trust = Authority(tmp_path / "ca").issue("nodes", "127.0.0.1", "localhost")
    with Cluster(tmp_path / "cluster", nodes=1, settings=secured_by(trust)) as cluster:
        cluster.wait_ready()
        (node,) = cluster.nodes

        def asked(password: str) -> tuple[int, Any]:
            return _ask(node.http_port, trust.ca, password)

        eventually(lambda: asked("wrong")[0] == 401, 15, "security is on")
        with Client(f"raftmqs://admin:{PASSWORD}@{node.address}//?ca={trust.ca}") as client:
            password = _add_user(node.address, trust.ca)
            assert asked(password)[0] == 404  # the queue doesn't exist yet
            client.declare_queue("celery")
            # The node may answer from a snapshot that is up to a second old.
            eventually(lambda: asked(password) == (200, 0), 15, "an empty queue")
            for number in range(3):
                client.publish(str(number).encode(), "", "celery")
            assert client.channel().get("celery") is not None  # in flight, as in a worker
            eventually(lambda: asked(password) == (200, 3), 15, "three tasks")


def _add_user(address: str, ca: str) -> str:
    """Run the manifest's command that adds the user, and return the generated password."""
    command = re.search(r'"\$\(raftmq (.*)\)"', TEXT)
    assert command is not None
    done = subprocess.run(
        [sys.executable, "-m", "broker.cli", *shlex.split(command[1])],
        env=python_environment(
            RAFTMQ_URL=f"raftmqs://{address}//",
            RAFTMQ_CA=ca,
            RAFTMQ_USER="admin",
            RAFTMQ_PASSWORD=PASSWORD,
        ),
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    return done.stdout.rstrip("\n")


def _ask(port: int, ca: str, password: str) -> tuple[int, Any]:
    """Query the trigger URL as KEDA does, and return the HTTP status and the metric value."""
    given = TRIGGER["metadata"]
    assert given["authMode"] == "basic"
    login = b64encode(f"keda:{password}".encode()).decode()
    request = urllib.request.Request(
        f"https://127.0.0.1:{port}{urlsplit(given['url']).path}",
        headers={"Authorization": f"Basic {login}"},
    )
    context = ssl.create_default_context(cafile=ca)
    handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
    try:
        with urllib.request.build_opener(*handlers).open(request, timeout=10) as answer:
            return answer.status, json.load(answer)[given["valueLocation"]]
    except urllib.error.HTTPError as error:
        return error.code, None
