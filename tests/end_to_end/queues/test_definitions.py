"""Tests for importing, exporting and reimporting RabbitMQ definitions."""

import json
import subprocess
from pathlib import Path

import pytest

from broker.client import Client
from tests.support.cluster import ROOT, Cluster
from tests.support.commands import raftmq

pytestmark = pytest.mark.slow

RABBITMQ = ROOT / "tests/broker/definitions/definitions-rabbitmq.json"


def test_rabbitmq_definitions_are_imported_and_exported(
    calm_cluster: Cluster, tmp_path: Path
) -> None:
    url = calm_cluster.url

    def ask(*words: object) -> subprocess.CompletedProcess[str]:
        return raftmq("definitions", *words, cwd=tmp_path, RAFTMQ_URL=url)

    planned = json.loads(ask("import", RABBITMQ, "--dry-run", "--json").stdout)
    with Client(url) as client:
        assert client.inspect("queues") == [] and planned["dry_run"]
    done = ask("import", RABBITMQ, "--json")
    told = json.loads(done.stdout)
    assert (done.returncode, told["failed"]) == (1, []) and told["left_out"]
    assert told["changes"] == planned["changes"] and len(told["changes"]) == 10
    assert set(told["passwords"]) == {"watcher", "shop"}
    with Client(url.removesuffix("/") + "%2Fshop") as client:
        client.publish(b"one", exchange="events", routing_key="order.new", mandatory=True)
        assert client.browse("orders").messages
    exported = ask("export", "own.json")
    assert exported.returncode == 0, exported.stderr
    again = json.loads(ask("import", "own.json", "--json").stdout)
    assert again["changes"] == again["left_out"] == again["failed"] == []
    text = (tmp_path / "own.json").read_text(encoding="utf-8")
    (tmp_path / "own.json").write_text(text.replace('"type": "topic"', '"type": "direct"'))
    wrong = ask("import", "own.json")
    assert wrong.returncode == 1
    assert "exchange 'events' in '/shop' already exists with different settings" in wrong.stdout


def test_long_nested_and_binary_arguments_survive_export_and_import(
    calm_cluster: Cluster, tmp_path: Path
) -> None:
    """If the arguments changed, applications could not redeclare their queues."""
    url = calm_cluster.url.removesuffix("/") + "whole"
    odd = {"note": "n" * 3000, "deep": {"a": {"b": {"c": {"d": {"e": [1, 2]}}}}}, "key": b"\0\xff"}
    keys = {"x-match": "all", "long": "a" * 300}, {"x-match": "all", "long": "a" * 299 + "b"}

    def declare(client: Client) -> None:
        client.declare_queue("odd", arguments=odd)
        client.declare_exchange("by header", "headers", arguments=odd)
        for arguments in keys:
            client.bind_queue("odd", "by header", arguments=arguments)

    with Client(url) as client:
        declare(client)
        assert raftmq("definitions", "export", "own.json", cwd=tmp_path, RAFTMQ_URL=url).stderr
        client.delete_queue("odd")
        client.delete_exchange("by header")
        done = raftmq("definitions", "import", "own.json", cwd=tmp_path, RAFTMQ_URL=url)
        assert done.returncode == 0, done.stdout + done.stderr
        declare(client)  # raises if anything differs
        assert len(client.inspect("bindings", vhost="whole")) == len(keys)
        again = raftmq("definitions", "import", "own.json", "--json", cwd=tmp_path, RAFTMQ_URL=url)
        assert json.loads(again.stdout)["changes"] == []


def test_ignored_queue_arguments_may_differ_between_import_and_application(calm_cluster, tmp_path):
    url = calm_cluster.url.removesuffix("/") + "types"
    queues = [{"name": name, "arguments": {"x-queue-type": "classic"}} for name in ("old", "new")]
    (tmp_path / "in.json").write_text(json.dumps({"queues": queues}))
    with Client(url) as client:
        client.declare_queue("old")
        done = raftmq("definitions", "import", "in.json", cwd=tmp_path, RAFTMQ_URL=url)
        assert (done.returncode, done.stdout) == (0, "created 1 queue\n1 unchanged\n")
        for each in client.inspect("queues", vhost="types"):
            client.declare_queue(each["name"])
            client.declare_queue(each["name"], arguments={"x-queue-type": "quorum"})


def test_import_passes_before_workers_have_changed_an_argument(calm_cluster, tmp_path):
    url = calm_cluster.url.removesuffix("/") + "ahead"
    file = {"queues": [{"name": "q", "arguments": {"x-rate": "9/s"}}]}
    (tmp_path / "new.json").write_text(json.dumps(file))
    with Client(url) as client:
        client.declare_queue("q", arguments={"x-rate": "5/s"})
        done = raftmq("definitions", "import", "new.json", cwd=tmp_path, RAFTMQ_URL=url)
        assert done.returncode == 0 and "differs in x-rate" in done.stdout
        assert client.inspect("queues", vhost="ahead")[0]["arguments"] == {"x-rate": "5/s"}


def test_queue_create_reports_arguments_that_an_existing_queue_lacks(calm_cluster, tmp_path):
    url = calm_cluster.url.removesuffix("/") + "again"

    def create(*arguments):
        words = [word for each in arguments for word in ("--argument", each)]
        return raftmq("queue", "create", "q", *words, cwd=tmp_path, RAFTMQ_URL=url)

    assert [create("x-rate=0.5/s").returncode for _ in range(2)] == [0, 0]
    other = create("x-rate=0.5/s", "x-max-length=1")
    assert other.returncode == 1 and "its own value of x-max-length:" in other.stdout


def test_exchange_create_reports_arguments_that_an_existing_exchange_lacks(calm_cluster, tmp_path):
    url = calm_cluster.url.removesuffix("/") + "again"

    def create(alternate):
        words = ("exchange", "create", "e", "--argument", f"alternate-exchange={alternate}")
        return raftmq(*words, cwd=tmp_path, RAFTMQ_URL=url)

    assert [create("a").returncode for _ in range(2)] == [0, 0]
    other = create("b")
    assert other.returncode == 1 and "its own value of alternate-exchange" in other.stdout


def test_dry_run_rejects_the_same_policies_as_the_import(calm_cluster, tmp_path):
    url = calm_cluster.url.removesuffix("/") + "dry"
    policies = [
        {"name": "pattern", "pattern": "(", "definition": {"max-length": 1}},
        {"name": "length", "pattern": "a", "definition": {"max-length": "ten"}},
        {"name": "rate", "pattern": "b", "definition": {"rate": "fast"}},
        {"name": "valid", "pattern": "c", "definition": {"rate": "0.5/s"}},
    ]
    (tmp_path / "in.json").write_text(json.dumps({"policies": policies}))
    for flags in (("--json", "--dry-run"), ("--json",)):
        done = raftmq("definitions", "import", "in.json", *flags, cwd=tmp_path, RAFTMQ_URL=url)
        failed = [text.split("'")[1] for text in json.loads(done.stdout)["failed"]]
        assert (done.returncode, failed) == (1, ["pattern", "length", "rate"])
