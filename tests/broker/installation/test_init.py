"""Tests of `raftmq init` and the cluster file."""

import json
from hashlib import sha256
from urllib.parse import urlsplit

import click
import pytest
from msgspec import UNSET
from msgspec.structs import replace

from broker.client.session.url import parse_url
from broker.errors import ConfigError
from broker.installation import hosts
from broker.installation.certificates import create_ca, without_keys
from broker.installation.cluster_file import read_cluster_file, write_cluster_file
from broker.installation.containers import select_ca
from broker.system.host_names import Resolver
from tests.broker.installation.commands import HOSTS, init, invoke, snapshot
from tests.support.commands import raftmq


def test_init_writes_private_file_and_prints_only_the_url(tmp_path):
    done = raftmq("init", *HOSTS, cwd=tmp_path)
    file, address = tmp_path / "raftmq.cluster", parse_url(done.stdout)
    cluster = read_cluster_file(file)
    assert file.stat().st_mode & 0o777 == 0o600
    assert (address.user, address.password) == ("app", cluster.app_password)
    assert address.tls and not address.safe_defaults and address.ca_data
    assert (urlsplit(done.stdout).hostname, urlsplit(done.stdout).port) == (",".join(HOSTS), None)
    assert cluster.admin_password not in done.stderr
    assert raftmq("init", "--show-url", cwd=tmp_path).stdout == done.stdout


@pytest.mark.parametrize(
    ("words", "addresses"),
    [
        (["MQ1.example.com.", "mq2:8000"], ["mq1.example.com:7650", "mq2:8000"]),
        (["a,b,", "c"], ["a:7650", "b:7650", "c:7650"]),
        (["2001:DB8:0::1", "[2001:db8::2]:8000"], ["[2001:db8::1]:7650", "[2001:db8::2]:8000"]),
        ([f"m{n}" for n in range(64)], [f"m{n}:7650" for n in range(64)]),
    ],
)
def test_init_accepts_hosts_as_people_type_them(tmp_path, words, addresses):
    url = init(tmp_path, "--no-resolve", *words).application_url()
    assert list(parse_url(url).nodes) == addresses


@pytest.mark.parametrize(
    ("words", "error"),
    [
        *(([host], "not a host") for host in ("192.0.2", "192.0.2.300", "a..b", "0.0.0.0", "a:b")),
        (["raftmq://ann:secret@a"], "without a scheme"),
        (["a:80"], "port from 1024"),
        (["a:65534"], "to 65533"),
        (["a", "b", "A"], "own name and machine"),
        (["localhost", "b"], "loopback"),
        (["a", "--alias", "x y"], "not a host"),
        ([f"m{n}" for n in range(65)], "1 to 64"),
        (["--add", "a"], "cannot read"),
        (["--show-url", "a"], "takes no host"),
        ([], "name the machines"),
    ],
)
def test_invalid_init_writes_nothing(tmp_path, words, error):
    with pytest.raises((ConfigError, click.UsageError), match=error):
        init(tmp_path, "--no-resolve", *words)
    assert not snapshot(tmp_path)


def test_removing_a_node_prints_the_remaining_commands_and_forbids_founding(tmp_path):
    before = init(tmp_path, *HOSTS)
    for words, error in ((["n4"], "no node 'n4'"), (HOSTS, "1 to 64"), ([], "takes the hosts")):
        with pytest.raises((ConfigError, click.UsageError), match=error):
            init(tmp_path, "--remove", *words)
    assert read_cluster_file(tmp_path / "raftmq.cluster") == before
    output = invoke("init", "--file", tmp_path / "raftmq.cluster", "--remove", HOSTS[1])
    commands = [line.strip() for line in output.splitlines() if line.startswith("    ")]
    assert commands == [
        "raftmq cluster remove n2",
        "raftmq uninstall",
        "raftmq install raftmq.cluster",
    ]
    cluster = read_cluster_file(tmp_path / "raftmq.cluster")
    assert [node.id for node in cluster.nodes] == ["n1", "n3"] and cluster.has_grown
    assert (cluster.format, cluster.revision) == (3, before.revision + 1)


def test_only_the_same_host_gets_the_id_of_a_removed_node(tmp_path):
    init(tmp_path, *HOSTS)
    init(tmp_path, "--remove", "n3", "n1")
    assert init(tmp_path, "--add", "127.0.0.9").nodes[-1].id == "n4"
    cluster = init(tmp_path, "--add", HOSTS[2], HOSTS[0])
    assert [node.id for node in cluster.nodes] == ["n2", "n4", "n3", "n1"]
    assert "removed" not in (tmp_path / "raftmq.cluster").read_text()


def test_node_is_added_last_while_the_file_has_two_cas(tmp_path):
    init(tmp_path, *HOSTS)
    init(tmp_path, "--add-ca")
    output = invoke("init", "--file", tmp_path / "raftmq.cluster", "--add", "127.0.0.9")
    assert f"to {', '.join(HOSTS)}, 127.0.0.9, and run as root, in this order:" in output
    with pytest.raises(ConfigError, match="already has n4"):
        init(tmp_path, "--add", "127.0.0.9")


def test_file_has_format_2_while_a_ca_lacks_its_key(tmp_path):
    cluster, file = init(tmp_path, *HOSTS), tmp_path / "raftmq.cluster"
    cluster = replace(cluster, safe_defaults=UNSET)  # as from 0.5.0
    lost = without_keys(cluster.cas[0].certificate)
    write_cluster_file(file, replace(cluster, cas=tuple(lost)))
    with pytest.raises(ConfigError, match="the key of the last"):
        read_cluster_file(file)
    write_cluster_file(file, replace(cluster, cas=(*lost, create_ca())))
    recovered = read_cluster_file(file)
    assert recovered.format == 2
    assert recovered.shared_files()["ca.crt"].startswith(cluster.shared_files()["ca.crt"])
    with pytest.raises(ConfigError, match="add --new-ca"):
        select_ca(recovered, new=False)
    rotated = init(tmp_path, "--remove-old-ca")
    assert rotated.format == 2 and parse_url(rotated.application_url()).safe_defaults


def test_init_rejects_unknown_host(tmp_path, monkeypatch):
    monkeypatch.setattr(hosts, "RESOLVER", Resolver(lambda host: []))
    with pytest.raises(ConfigError, match=r"cannot resolve host mq1.*--no-resolve"):
        init(tmp_path, "mq1")
    assert not snapshot(tmp_path)


def test_existing_file_is_extended_but_never_replaced(tmp_path):
    first = init(tmp_path, HOSTS[0])
    with pytest.raises(ConfigError, match="already exists"):
        init(tmp_path, *HOSTS)
    grown = init(tmp_path, "--add", *HOSTS[1:])
    assert {node.id: node.founder for node in grown.nodes} == {"n1": True, "n2": False, "n3": False}
    assert (grown.name, grown.shared_files()) == (first.name, first.shared_files())


def test_damage_to_any_byte_is_rejected_without_quoting_a_secret(tmp_path):
    cluster, file = init(tmp_path, *HOSTS), tmp_path / "raftmq.cluster"
    data = file.read_bytes().rstrip()
    for at in range(len(data)):
        for damaged in (data[:at], data[:at] + bytes([data[at] ^ 4]) + data[at + 1 :]):
            file.write_bytes(damaged)
            with pytest.raises(ConfigError) as error:
                read_cluster_file(file)
            assert cluster.admin_password[:8] not in str(error.value)


def test_file_saved_on_windows_is_read_only_as_utf_8(tmp_path):
    cluster, file = init(tmp_path, *HOSTS), tmp_path / "raftmq.cluster"
    text = file.read_text()
    file.write_text(text, "utf-8-sig", newline="\r\n")
    assert read_cluster_file(file) == cluster
    file.write_text(text, "utf-16")
    with pytest.raises(ConfigError, match="save the file as UTF-8"):
        read_cluster_file(file)


def test_format_1_is_read_with_its_checksum_or_after_an_edit(tmp_path):
    ca, file = create_ca(), tmp_path / "file"
    values = {
        "format": 1,
        "checksum": "",
        "revision": 1,
        "name": "shop-1",
        "nodes": [{"id": "n1", "host": "a", "port": 7650, "founder": True}],
        "aliases": [],
        **dict.fromkeys(("cluster_secret", "admin_password", "app_password"), "a/b@" * 5),
        "cas": [{"certificate": ca.certificate, "key": ca.key}],
    }
    values["checksum"] = sha256(json.dumps(values, separators=(",", ":")).encode()).hexdigest()[:16]

    def read(**changes):
        file.write_text(json.dumps(values | changes))
        return read_cluster_file(file)

    assert parse_url(read().application_url()).password == "a/b@" * 5
    del values["checksum"]
    assert read(nodes=[{"id": "n1", "host": "b"}]).nodes[0].address == "b:7650"
    for changes, error in (
        ({"format": 4}, "upgrade RaftMQ"),
        ({"name": "a\nRAFTMQ_PORT=1"}, "not a valid name"),
        ({"app_password": "short"}, "at least 8"),
        ({"cas": [{"certificate": ca.certificate, "key": create_ca().key}]}, "does not match"),
    ):
        with pytest.raises(ConfigError, match=error):
            read(**changes)
