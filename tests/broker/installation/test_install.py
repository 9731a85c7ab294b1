"""Tests of the files that `raftmq install` writes. tests/systemd runs them under systemd."""

import itertools
import json
import shutil
import ssl
from datetime import timedelta

import pytest
from dotenv import dotenv_values

from broker.cli import contexts
from broker.cli.install.steps import _print_advice
from broker.errors import ConfigError
from broker.installation import changes, layout, systemd
from broker.installation.certificates import KeyPair, create_ca, issue_certificate, load_pair
from broker.installation.plan import Plan, Request
from broker.server.net.certificate_chain import handshake_in_memory
from tests.broker.installation.commands import HOSTS, init, install, invoke, snapshot


def settings(folder):
    return dotenv_values(folder / "root" / layout.SETTINGS)


def certificate(folder):
    files = (folder / "root" / name for name in (layout.CERTIFICATE, layout.KEY))
    return load_pair(KeyPair(*(file.read_text() for file in files)))[0]


def assert_rejected(folder, error, *words, **options):
    before = snapshot(folder)
    with pytest.raises(ConfigError, match=error):
        install(folder, *words, **options)
    assert snapshot(folder) == before


def test_secrets_are_private_and_ca_key_is_not_stored(tmp_path):
    cluster = init(tmp_path, *HOSTS)
    output = install(tmp_path, "--new", "--dry-run")
    assert "RAFTMQ_NODE_ID=n1" in output and not (tmp_path / "root").exists()
    output += install(tmp_path, "--new")
    files = [(mode, data.decode()) for mode, data in snapshot(tmp_path / "root").values() if data]
    for secret in (cluster.cluster_secret, cluster.admin_password, cluster.app_password, "PRIVATE"):
        assert [mode & 0o777 for mode, text in files if secret in text] == [0o600]
        assert secret not in output
    assert not any(cluster.cas[0].key in text for _, text in files)


@pytest.mark.parametrize(("line", "is_shown"), [("{}=cp", False), ("# {}=cp", True), ("{}=", True)])
def test_backup_reminder_is_shown_without_copy_command(
    tmp_path, monkeypatch, capsys, line, is_shown
):
    cluster = init(tmp_path, *HOSTS)
    install(tmp_path, "--new")
    (tmp_path / "root" / layout.BACKUP_SETTINGS).write_text(
        line.format("RAFTMQ_BACKUP_COPY_COMMAND")
    )
    monkeypatch.setattr(systemd, "is_active", lambda _unit: True)
    _print_advice(Plan(cluster, Request(tmp_path / "root", "n1")), tmp_path / "raftmq.cluster")
    assert ("lost with this machine" in capsys.readouterr().out) == is_shown


def test_certificate_passes_strict_checks_for_each_name(tmp_path):
    (ca,) = init(tmp_path, HOSTS[1], "--alias", "mq.example.com").cas
    install(tmp_path, "--new")
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(tmp_path / "root" / layout.CERTIFICATE, tmp_path / "root" / layout.KEY)
    client = ssl.create_default_context(cadata=ca.certificate)
    client.verify_flags |= ssl.VERIFY_X509_STRICT
    for name in (HOSTS[1], "mq.example.com", "localhost"):
        handshake_in_memory(server, client, name)
    first = certificate(tmp_path)
    assert first.not_valid_after_utc == load_pair(ca)[0].not_valid_after_utc
    assert (first.not_valid_after_utc - first.not_valid_before_utc).days >= 3649
    assert_rejected(tmp_path, "add --renew", "--certificate-days", 825)
    install(tmp_path, "--renew", "--certificate-days", 825)
    assert "No file has changed" in install(tmp_path, "--certificate-days", 825)
    install(tmp_path, "--renew")
    short = certificate(tmp_path)
    assert timedelta(824) < short.not_valid_after_utc - short.not_valid_before_utc < timedelta(825)


def test_second_run_keeps_local_edits_and_updates_the_rest(tmp_path):
    init(tmp_path, HOSTS[0])
    install(tmp_path, "--new")
    root = tmp_path / "root"
    (root / layout.STATE).mkdir()
    unit, file = "etc/systemd/system/raftmq.service", root / layout.SETTINGS
    for name in (layout.FIRST_START, layout.ADMIN_PASSWORD, layout.CERTIFICATE, layout.CA, unit):
        (root / name).write_text("mine")
    text = file.read_text().replace("=7652", "=8000").replace("RAFTMQ_APP_", "#RAFTMQ_APP_")
    text = text.replace("\nRAFTMQ_CLUSTER_NODES", "\n\nRAFTMQ_CLUSTER_NODES")
    file.write_text(text := f"# mine\n{text}RAFTMQ_ZONE=a\n")
    before = snapshot(root)
    assert install(tmp_path, "--new").count("Keeping") == 6
    assert snapshot(root) == before
    init(tmp_path, "--add", HOSTS[1])
    install(tmp_path)
    assert file.read_text() == text.replace(":7651", f":7651,n2:{HOSTS[1]}:7651")
    for name in (layout.BACKUP_SETTINGS, "root/.config/raftmq/contexts.json"):
        assert HOSTS[1] in (root / name).read_text()


def test_only_new_with_the_original_nodes_may_create_the_cluster(tmp_path):
    init(tmp_path, HOSTS[0])
    install(tmp_path)
    assert settings(tmp_path)["RAFTMQ_NO_NEW_CLUSTER"] == "1"
    install(tmp_path, "--new")
    assert "RAFTMQ_NO_NEW_CLUSTER" not in settings(tmp_path)
    init(tmp_path, "--add", *HOSTS[1:])
    shutil.rmtree(tmp_path / "root")
    assert "despite --new" in install(tmp_path, "--new")
    assert settings(tmp_path)["RAFTMQ_NO_NEW_CLUSTER"] == "1"


def test_certificate_of_own_ca_is_kept_and_never_renewed(tmp_path):
    init(tmp_path, *HOSTS)
    ca, root = create_ca(), tmp_path / "root"
    own = issue_certificate(ca, HOSTS)
    (root / layout.DIRECTORY).mkdir(0o700, parents=True)
    files = {layout.CA: ca.certificate, layout.CERTIFICATE: own.certificate, layout.KEY: own.key}
    for name, text in files.items():
        (root / name).write_text(text)
        (root / name).chmod(0o644)
    assert_rejected(tmp_path, "could not read")
    (root / layout.DIRECTORY).chmod(0o755)
    install(tmp_path)
    assert {name: (root / name).read_text() for name in files} == files
    assert_rejected(tmp_path, "would be rejected", "--renew")


def test_other_installation_is_left_alone(tmp_path):
    init(tmp_path, *HOSTS)
    file = tmp_path / "root" / layout.SETTINGS
    file.parent.mkdir(parents=True)
    file.write_text("RAFTMQ_DATA_DIR=/srv/mq")
    file.chmod(0o644)
    assert_rejected(tmp_path, "differs in RAFTMQ_DATA_DIR")
    file.write_text("RAFTMQ_SHARDS=4")
    assert_rejected(tmp_path, "no node 'n4'", node="n4")
    install(tmp_path)
    assert settings(tmp_path)["RAFTMQ_SHARDS"] == "4"
    assert_rejected(tmp_path, "already node n1", node="n2")
    (tmp_path / "raftmq.cluster").unlink()
    init(tmp_path, *HOSTS)
    assert_rejected(tmp_path, "already node n1")


def test_node_is_found_only_by_an_unambiguous_address(tmp_path):
    words = ("install", tmp_path / "raftmq.cluster", "--root", tmp_path / "root", "--dry-run")
    init(tmp_path, HOSTS[0])
    assert "for node n1" in invoke(*words)
    init(tmp_path, "--add", "localhost")
    with pytest.raises(ConfigError, match=r"more than one of .* pass --node-id"):
        invoke(*words)


def test_ca_rotation_keeps_the_certificate_trusted_at_each_step(tmp_path):
    init(tmp_path, *HOSTS)
    file, trusted = tmp_path / "raftmq.cluster", tmp_path / "root" / layout.CA
    outdated = file.read_text()
    install(tmp_path)
    old, new = init(tmp_path, "--add-ca").cas
    assert_rejected(tmp_path, "not been distributed", "--renew")
    install(tmp_path)
    assert trusted.read_text() == old.certificate + new.certificate
    certificate(tmp_path).verify_directly_issued_by(load_pair(old)[0])
    init(tmp_path, "--remove-old-ca")
    assert_rejected(tmp_path, "add --renew")
    install(tmp_path, "--renew")
    assert trusted.read_text() == new.certificate
    certificate(tmp_path).verify_directly_issued_by(load_pair(new)[0])
    file.write_text(outdated)
    assert_rejected(tmp_path, "use the latest copy", "--renew")


@pytest.mark.parametrize("is_renewal", [False, True])
def test_installation_interrupted_at_any_write_can_be_run_again(tmp_path, monkeypatch, is_renewal):
    class Killed(Exception):
        pass

    def stable_files():
        files = snapshot(tmp_path / "root")
        assert json.loads(files.pop(layout.RECORD)[1])["pending"] == {}
        assert certificate(tmp_path)
        return {name: files[name] for name in files if "tls." not in name}

    def write_some(path, data, mode):
        if next(writes) == limit:
            raise Killed
        path.write_bytes(data)
        path.chmod(mode)

    monkeypatch.setattr(changes, "write_file", write_some)
    init(tmp_path, *HOSTS)
    writes, limit = itertools.count(), -1
    install(tmp_path, "--new")
    expected, count = stable_files(), next(writes)
    for limit in range(4 if is_renewal else count):
        if not is_renewal:
            shutil.rmtree(tmp_path / "root")
        writes = itertools.count()
        with pytest.raises(Killed):
            install(tmp_path, "--renew" if is_renewal else "--new")
        assert "Keeping" not in install(tmp_path, "--new")
        assert stable_files() == expected, limit


def test_first_installation_replaces_context_of_uninstalled_node(tmp_path):
    name = init(tmp_path, HOSTS[0]).name
    file = tmp_path / "root/root/.config/raftmq/contexts.json"
    contexts.write(contexts.Contexts(dict.fromkeys((name, "old"), "raftmq://old"), "old"), file)
    install(tmp_path)
    saved = contexts.read(file)
    assert HOSTS[0] in saved.urls[saved.current] and saved.urls["old"] == "raftmq://old"


def test_upgrade_replaces_units_and_adds_new_ones(tmp_path, monkeypatch):
    init(tmp_path, HOSTS[0])
    with monkeypatch.context() as earlier:
        earlier.setattr(layout, "UNITS", (layout.SERVICE, layout.BACKUP_TIMER))
        earlier.setattr(layout, "PROGRAM", "=")  # any other contents
        install(tmp_path, "--new")
    assert "Keeping" not in install(tmp_path)
    install(tmp_path, root="new")
    units = "etc/systemd/system"
    assert snapshot(tmp_path / "root" / units) == snapshot(tmp_path / "new" / units)
