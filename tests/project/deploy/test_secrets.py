"""Tests that `raftmq secrets` creates what the Compose file and the Kubernetes manifest need."""

import json
import os
import random
import socket
import sys
from base64 import b64decode
from urllib.parse import urlsplit

import pytest
import yaml
from cryptography import x509
from kombu import Connection

from broker.errors import ConfigError
from broker.installation import containers
from broker.installation.cluster_file import create_cluster, read_cluster_file, write_cluster_file
from tests.support.cluster import NODES, READY_S, ROOT, eventually, python_environment
from tests.support.commands import assert_refused, raftmq
from tests.support.ports import free_port
from tests.upgrade.deployed import container

pytestmark = pytest.mark.slow
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")

COMPOSE = ("secrets", "compose", "raftmq.cluster", "secrets")
HELM = ("secrets", "helm", "raftmq.cluster")


@pytest.fixture
def host():
    return f"127.{random.randint(1, 254)}.{random.randint(0, 255)}.1"


@pytest.fixture
def run(tmp_path, host):
    """Run a command next to a cluster file, and return its output."""
    write_cluster_file(tmp_path / "raftmq.cluster", create_cluster("raftmq", [host]))

    def run(*words):
        done = raftmq(*words, cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    return run


@pytest.fixture
def start(tmp_path, host):
    """Start a node on `host` with a container's settings, and with `files` as /etc/raftmq."""
    for port in (*containers.COMPOSE_PORTS.values(), 7651):
        try:
            socket.create_server((host, port)).close()
        except OSError as error:
            pytest.skip(f"needs the fixed port {host}:{port}: {error.strerror}")
    processes = []

    def start(settings, files, cwd):
        name = settings["RAFTMQ_NODE_ID"]
        own = {key: value.replace("/etc/raftmq", str(files)) for key, value in settings.items()}
        own |= {"RAFTMQ_HOST": host, "RAFTMQ_HTTP_PORT": str(free_port()), "RAFTMQ_SHARDS": "2"}
        env = python_environment(**own, RAFTMQ_DATA_DIR=str(tmp_path / name))
        with (tmp_path / f"{name}.log").open("wb") as log:
            command = [sys.executable, "-m", "broker.cli", "node"]
            processes.append(NODES.start(command, cwd=cwd, env=env, output=log))

    yield start
    for process in processes:
        process.kill()
        process.wait(10)
    print(*(path.read_text() for path in tmp_path.glob("*.log")))


def assert_url_works(url, cwd):
    assert urlsplit(url).port == 7650
    eventually(
        lambda: raftmq("queue", "list", cwd=cwd, RAFTMQ_URL=url).returncode == 0, READY_S, "a login"
    )
    with Connection(url) as connection, connection.SimpleQueue("orders") as queue:
        queue.put("hello")
        assert queue.get(timeout=READY_S).payload == "hello"


def files_in(directory):
    return {path: path.read_text() for path in directory.rglob("*") if path.is_file()}


def decode_secrets(manifest):
    return {
        item["metadata"]["name"]: {key: b64decode(v).decode() for key, v in item["data"].items()}
        for item in json.loads(manifest)["items"]
    }


def certificate_of(secret):
    return x509.load_pem_x509_certificate(secret["tls.crt"].encode())


@needs_root
def test_compose_nodes_accept_printed_url(tmp_path, host, run, start):
    url = run(*COMPOSE)
    services = yaml.safe_load((ROOT / "deploy/compose.secure.yaml").read_text())["services"]
    ports = {name: str(free_port()) for name in services}
    for name, service in services.items():
        assert f"./secrets/{name}:{service['working_dir']}:ro" in service["volumes"]
        assert f"{host}:{service['environment']['RAFTMQ_PORT']}/" in url
        files = tmp_path / "secrets" / name
        (files / ".env").write_text((files / ".env").read_text().replace("/etc/raftmq", str(files)))
        local = {
            "RAFTMQ_CLUSTER_NAME": "raftmq",
            "RAFTMQ_CLUSTER_NODES": ",".join(f"{n}:127.0.0.1:{port}" for n, port in ports.items()),
            "RAFTMQ_PEER_PORT": ports[name],
            "RAFTMQ_ADVERTISE_HOST": host,
        }
        start(service["environment"] | local, files, cwd=files)
    assert_url_works(url, tmp_path)


@needs_root
def test_compose_renews_only_certificates_and_keeps_files_private(tmp_path, run):
    url = run(*COMPOSE)
    (tmp_path / "secrets/n2/admin.password").write_text("changed later\n")
    before = files_in(tmp_path / "secrets")
    assert run(*COMPOSE) == url
    for path, text in files_in(tmp_path / "secrets").items():
        assert (text != before[path]) == (path.stem == "tls")
        assert path.stat().st_uid == 10001
        assert path.suffix == ".crt" or not path.stat().st_mode & 0o077
        assert read_cluster_file(tmp_path / "raftmq.cluster").cas[0].key not in text


@needs_root
def test_compose_leaves_files_of_another_ca_unchanged(tmp_path, run):
    run(*COMPOSE)
    (tmp_path / "secrets/n3/ca.crt").write_text(create_cluster("b", ["b"]).cas[0].certificate)
    before = files_in(tmp_path)
    assert_refused(raftmq(*COMPOSE, cwd=tmp_path), "n3/ca.crt", "lock out")
    assert files_in(tmp_path) == before


@pytest.mark.parametrize(
    ("hosts", "reason"), [(["a", "b", "c"], "one host"), (["a:8000"], "no port"), (["a"], "root")]
)
def test_compose_writes_nothing_if_it_cannot_work(tmp_path, monkeypatch, hosts, reason):
    monkeypatch.setattr(containers, "is_root", lambda: False)
    cluster = create_cluster("mq", hosts)
    with pytest.raises(ConfigError, match=reason):
        containers.write_compose_secrets(cluster, cluster.cas[0], tmp_path, None)
    assert not any(tmp_path.iterdir())


def test_pod_accepts_url_from_secret(tmp_path, host, run, start):
    secrets = decode_secrets(run(*HELM))
    for name, text in secrets["raftmq"].items():
        (tmp_path / name).write_text(text)
    settings = {"RAFTMQ_PEER_HOST": host, "RAFTMQ_CLUSTER_NODES": f"raftmq-0:{host}:7651"}
    for each in container()["env"]:
        key = each.get("valueFrom", {}).get("secretKeyRef")
        value = secrets[key["name"]][key["key"]] if key else each.get("value", "raftmq-0")
        settings[each["name"]] = value
    start(settings, tmp_path, cwd=tmp_path)
    assert_url_works(secrets["raftmq-app"]["url"].replace("@raftmq:", f"@{host}:"), tmp_path)


def test_helm_certificate_covers_release_in_namespace(tmp_path, run):
    manifest = run(*HELM, "--release=mq", "--namespace=shop", "--nodes=64", "--certificate-days=30")
    assert {item["metadata"]["namespace"] for item in json.loads(manifest)["items"]} == {"shop"}
    secrets = decode_secrets(manifest)
    certificate = certificate_of(secrets["mq"])
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    expected = {"mq", "mq.shop.svc", "mq-0.mq-nodes", "mq-63.mq-nodes.shop.svc"}
    assert expected <= set(names.get_values_for_type(x509.DNSName))
    assert (certificate.not_valid_after_utc - certificate.not_valid_before_utc).days <= 30
    assert urlsplit(secrets["mq-app"]["url"]).hostname == "mq.shop.svc"
    assert set(secrets["mq-app"]) == {"url", "ca.crt"}
    key = read_cluster_file(tmp_path / "raftmq.cluster").cas[0].key
    assert key not in "".join(secrets["mq"].values())


def test_immutable_types_change_only_with_cluster(tmp_path, host, run):
    def types():
        return {item["type"] for item in json.loads(run(*HELM))["items"]}

    first = types()
    run("init", "--add-ca")
    run("init", "--remove-old-ca")
    assert types() == first
    write_cluster_file(tmp_path / "raftmq.cluster", create_cluster("raftmq", [host]))
    assert types().isdisjoint(first)


@pytest.mark.parametrize("command", [HELM, pytest.param(COMPOSE, marks=needs_root)])
def test_nodes_one_step_apart_trust_each_other_while_ca_changes(tmp_path, run, command):
    def issuer_and_trusted(*options):
        output = run(*command, *options)
        if command == HELM:
            files = decode_secrets(output)["raftmq"]
        else:
            files = {path.name: text for path, text in files_in(tmp_path / "secrets/n3").items()}
        cas = x509.load_pem_x509_certificates(files["ca.crt"].encode())
        return certificate_of(files).issuer, {ca.subject for ca in cas}

    assert_refused(raftmq(*command, "--new-ca", cwd=tmp_path), "only one CA")
    assert not (tmp_path / "secrets").exists()
    old, _ = issuer_and_trusted()
    run("init", "--add-ca")
    issuer, both = issuer_and_trusted()
    (new,) = both - {old}
    assert (issuer, both) == (old, {old, new})
    assert issuer_and_trusted("--new-ca") == (new, both)
    run("init", "--remove-old-ca")
    assert issuer_and_trusted() == (new, {new})


@pytest.mark.parametrize("option", ["--release=My.mq", "--release=" + "a" * 54, "--namespace=-"])
def test_helm_rejects_invalid_name(tmp_path, run, option):
    assert_refused(raftmq(*HELM, option, cwd=tmp_path), "is not a valid")
