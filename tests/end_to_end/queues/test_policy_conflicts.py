"""Tests that shadowed policies are reported when they are set and by `raftmq doctor`."""

import json
from collections.abc import Iterator
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

import pytest
from click.testing import CliRunner

from broker.cli import cli
from broker.client import Client
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow

SHADOWED = (
    "Policy 'shipping' is shadowed by policy 'returns' on queues 'dhl', 'ups': "
    "its rate has no effect."
)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("node"), nodes=1) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture(autouse=True)
def client(node: Cluster) -> Iterator[Client]:
    with Client(node.url) as client:
        for name in ("dhl", "ups", "mail"):
            client.declare_queue(name)
        client.set_policy("returns", "", {"delivery-limit": 20})
        yield client
        for policy in client.policies():
            client.delete_policy(policy.name)


def run(node: Cluster, *words: str) -> str:
    result = CliRunner().invoke(cli, [*words, "--url", node.url], catch_exceptions=False)
    assert result.exit_code == 0 or words[0] == "doctor", result.output
    return result.stdout


@pytest.mark.parametrize("options", [(), ("--dry-run",), ("--json",), ("--json", "--dry-run")])
def test_policy_set_lists_queues_on_which_new_policy_is_shadowed(
    node: Cluster, options: tuple[str, ...]
) -> None:
    assert SHADOWED in run(node, "policy", "set", "shipping", "dhl|ups", "rate=5/s", *options)


def test_policy_set_reports_existing_policy_that_new_one_shadows(node: Cluster) -> None:
    output = run(node, "policy", "set", "shipping", "dhl", "rate=5/s", "--priority", "1")
    assert "'returns' is shadowed by policy 'shipping' on queue 'dhl': its delivery-limit" in output


def test_policy_set_reports_pattern_without_match(node: Cluster) -> None:
    output = run(node, "policy", "set", "shipping", "^fedex$", "rate=5/s")
    assert "Policy 'shipping' matches no existing queue." in output
    assert "shadowed by policy 'returns' on queue 'fedex' (not declared yet)" in output


def test_policy_set_omits_conflicts_of_other_policies(node: Cluster, client: Client) -> None:
    client.set_policy("shipping", "dhl|ups", {"rate": "5/s"})
    output = run(node, "policy", "set", "mail", "mail", "delivery-limit=20")
    assert output == "set policy 'mail': delivery-limit=20\n"


def test_shadowed_policy_drops_no_messages(node: Cluster, client: Client) -> None:
    client.publish(b"", routing_key="mail")
    words = ("policy", "set", "short", "mail", "max-length=0", "--dry-run", "--json")
    assert json.loads(run(node, *words))["drops_from"] == []
    assert json.loads(run(node, *words, "--priority", "1"))["drops_from"] == ["mail"]


def test_http_put_returns_conflicts(node: Cluster) -> None:
    request = Request(
        f"{node.nodes[0].http_url}/policies/%2F/shipping",
        json.dumps({"pattern": "dhl|ups", "settings": {"rate": "5/s"}}).encode(),
        {"Content-Type": "application/json"},
        method="PUT",
    )
    with build_opener(ProxyHandler({})).open(request, timeout=30) as response:
        answer = json.load(response)
    (conflict,) = answer["conflicts"]
    assert (conflict["shadowed_by"], conflict["names"]) == ("returns", ["dhl", "ups"])
    assert (answer["done"], answer["warnings"][0]) == (1, SHADOWED)


@pytest.mark.parametrize("options", [(), ("--dry-run",), ("--json",)])
def test_import_reports_shadowed_policy_on_queues_defined_in_same_file(
    node: Cluster, client: Client, tmp_path: Path, options: tuple[str, ...]
) -> None:
    client.delete_queue("ups")
    policy = {"vhost": "/", "name": "shipping", "pattern": "dhl|ups", "definition": {"rate": "5/s"}}
    file = tmp_path / "definitions.json"
    file.write_text(json.dumps({"queues": [{"vhost": "/", "name": "ups"}], "policies": [policy]}))
    assert SHADOWED in run(node, "definitions", "import", str(file), *options)


def test_import_reports_invalid_apply_to(node: Cluster, tmp_path: Path) -> None:
    policy = {"name": "p", "pattern": "^none$", "apply-to": "queue", "definition": {"rate": "5/s"}}
    file = tmp_path / "definitions.json"
    file.write_text(json.dumps({"policies": [policy]}))
    words = ["definitions", "import", str(file), "--url", node.url]
    result = CliRunner().invoke(cli, words, catch_exceptions=False)
    assert result.exit_code == 1
    assert "apply_to 'queue' must be one of queues, exchanges, all" in result.output


def test_doctor_reports_shadowed_and_overridden_policies(node: Cluster, client: Client) -> None:
    client.set_policy("shipping", "dhl|ups", {"rate": "5/s"})
    client.set_policy("strict", "mail", {"delivery-limit": 3}, priority=1)
    lines = [line for line in run(node, "doctor").splitlines() if "Policy" in line]
    assert len(lines) == 2
    assert lines[0].startswith("Policy 'returns' is overridden by policy 'strict' on queue 'mail'")
    assert lines[1].startswith(f"warning: {SHADOWED}")


@pytest.mark.parametrize("setting", ["message-ttl", "max-length-bytes"])
def test_policy_set_warns_that_existing_messages_are_exempt(
    node: Cluster, client: Client, setting: str
) -> None:
    client.declare_queue(setting)
    words = ("policy", "set", "limit", f"^{setting}$", f"{setting}=0", "--priority", "1")
    warning = f"the messages already in '{setting}'"
    assert warning not in run(node, *words, "--dry-run")
    client.publish(b"old", routing_key=setting)
    for option in ("--dry-run", "--yes"):
        output = run(node, *words, option)
        assert warning in output and "drops" not in output
    assert len(client.browse(setting).messages) == 1
    client.delete_queue(setting)
