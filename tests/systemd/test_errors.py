"""Each mistake of an operator gets a clear error, and changes nothing."""

import json
from urllib.parse import urlsplit

import pytest

from tests.systemd.application import Application
from tests.systemd.leaks import assert_no_leaks
from tests.systemd.machines import ADDRESSES
from tests.systemd.operations import FILE, INSTALL, assert_rejected, file_tree, init, install

pytestmark = [pytest.mark.long, pytest.mark.timeout(600, func_only=True)]


NEW = f"{INSTALL} --new"


@pytest.fixture
def machine(network):
    [a] = network.boot("a")
    init(a, a)
    return a


def test_mistyped_host_is_rejected(network):
    [a] = network.boot("a")
    assert_rejected(a, "raftmq init a typo.invalid c", "typo.invalid", "--no-resolve")
    a.run("raftmq init --no-resolve typo.invalid")
    assert_rejected(a, NEW, "typo.invalid")
    a.run(f"rm {FILE}; raftmq init {ADDRESSES['b']}")
    assert_rejected(a, NEW, ADDRESSES["b"], "--node-id")
    assert_rejected(a, f"{NEW} --node-id n7", "n7")


def test_occupied_port_is_rejected(machine):
    for port in ("7650", "7651", "7652"):
        machine.run(
            f"systemd-run -u other{port} --socket-property ListenStream=0.0.0.0:{port} true"
        )
        assert_rejected(machine, NEW, port, "in use")
        machine.run(f"systemctl stop other{port}.socket")


def test_damaged_cluster_file_is_rejected(machine):
    text = machine.path(FILE).read_text()
    password = json.loads(text)["app_password"]
    for damaged in ("", text[: len(text) // 2], text.replace(password, password[1:])):
        machine.path(FILE).write_text(damaged)
        assert password[1:] not in assert_rejected(machine, NEW, FILE, "damaged")
    assert_rejected(machine, "raftmq init a", "already exists")


def test_damaged_url_is_rejected(machine):
    url = machine.run("raftmq init --show-url")
    Application(machine, url[:-100])
    command = ". ./shop.env; RAFTMQ_URL=$CELERY_BROKER_URL raftmq queue list"
    output = assert_rejected(machine, command, "ca_data")
    worker = machine.attempt("set -a; . ./shop.env; timeout 60 celery -A shop worker")
    assert worker.returncode in (1, 2) and "ca_data" in worker.stderr.strip().splitlines()[-1]
    assert urlsplit(url).password not in output + worker.stdout + worker.stderr


def test_damaged_backup_is_rejected(machine):
    machine.run("echo text > last.backup")
    assert_rejected(machine, f"{INSTALL} --restore last.backup", "last.backup")


def test_existing_data_is_not_replaced(machine):
    install(machine, "--new")
    machine.run("""
        raftmq backup last.backup
        systemctl stop raftmq-backup.timer raftmq-backup raftmq
        raftmq init a --file other.cluster""")
    assert_rejected(machine, f"{INSTALL} --restore last.backup", "/var/lib/raftmq")
    assert_rejected(machine, "raftmq install other.cluster --new", "cluster")
    machine.run("rm -r /etc/raftmq*")
    assert_rejected(machine, "raftmq install other.cluster --new", "/var/lib/raftmq")


def test_lack_of_root_is_rejected(machine):
    machine.run(f"useradd -m alice; install -o alice -m 600 {FILE} ~alice")
    assert_rejected(machine, f"cd ~alice; runuser -u alice -- {NEW}", "sudo /opt/raftmq/bin/raftmq")


def test_python_in_home_directory_is_rejected(machine):
    """As with uv, the environment is in the right place, but links to a Python in /root."""
    machine.run("cp -a /opt/host-python .; ln -sf /root/host-python/bin/python3 /opt/raftmq/bin/")
    assert_rejected(machine, NEW, "Python at /root/host-python", "/opt/python")


def test_lack_of_systemd_is_rejected(machine):
    """As in a container, systemctl is installed, but /run has no trace of a running systemd."""
    command = f"unshare --mount sh -ec 'mount -t tmpfs tmpfs /run; {NEW}'"
    assert_rejected(machine, command, "systemd")


def test_dry_run_and_root_leave_system_unchanged(machine):
    before = file_tree(machine)
    assert "/etc/raftmq.env" in install(machine, "--new --dry-run")
    install(machine, "--new --root /srv/image")
    assert machine.path("/srv/image/etc/raftmq.env").exists()
    changed = file_tree(machine) ^ before
    assert not [
        line for line in changed if not line.startswith(("/srv/image", "/root/install.log"))
    ]
    assert_no_leaks(machine)
