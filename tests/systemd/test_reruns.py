"""Runs `raftmq install` on a machine on which it has run before."""

import json
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import pytest

from tests.systemd.application import Application
from tests.systemd.leaks import assert_no_leaks
from tests.systemd.machines import poll, power_on
from tests.systemd.operations import (
    INSTALL,
    create_cluster,
    init,
    install,
    unit_property,
    wait_until_whole,
)

pytestmark = [pytest.mark.long, pytest.mark.timeout(600, func_only=True)]


SERVED_CERTIFICATE = """import json, socket, ssl
context = ssl.create_default_context(cafile="/etc/raftmq/ca.crt")
with context.wrap_socket(socket.create_connection(("a", 7652)), server_hostname="a") as link:
    print(json.dumps(link.getpeercert()))
"""


def served_certificate_days(machine):
    expiry = json.loads(machine.run("python -", SERVED_CERTIFICATE))["notAfter"]
    return (ssl.cert_time_to_seconds(expiry) - time.time()) / 86400


def test_rerun_and_renewal_keep_data_passwords_and_edits(network):
    [a] = network.boot("a")
    url = create_cluster(a, a)
    task = Application(a, url).send()
    password = "a-changed-password-4711"
    a.run("raftmq user password app --password-file -", password)
    a.run("raftmq user password admin --password-file -", f"admin-{password}")
    a.run("cat > /etc/raftmq/admin.password", f"admin-{password}")
    a.run("""
        echo RAFTMQ_LOG_LEVEL=warning >> /etc/raftmq.env
        echo RAFTMQ_BACKUP_KEEP=3 >> /etc/raftmq/backup.env
        sed -i s/RestartSec=2/RestartSec=3/ /etc/systemd/system/raftmq.service
        systemctl daemon-reload""")
    settings = "find /etc/raftmq* /etc/systemd/system .config -type f | sort | xargs sha256sum"
    before, process = a.run(settings), unit_property(a, "raftmq", "MainPID")
    for options in ("--new", ""):
        install(a, options)
        assert a.run(settings) == before
    assert unit_property(a, "raftmq", "MainPID") == process

    assert served_certificate_days(a) > 3600
    install(a, "--renew --certificate-days 400")
    poll(lambda: 398 < served_certificate_days(a) <= 400, "the new certificate")
    changed = set(a.run(settings).splitlines()) - set(before.splitlines())
    assert not [line for line in changed if line.endswith((".env", ".password", ".service"))]

    a.run("systemctl restart raftmq; systemctl start raftmq-backup")
    old_login = f"import raftmq; raftmq.Client({url!r}).declare_queue('orders')"
    assert "AccessRefused" in a.attempt("python -", old_login).stderr
    Application(a, url.replace(urlsplit(url).password, password)).assert_runs(task)
    assert_no_leaks(a)


@pytest.mark.parametrize("names", ["a", "abc"])
def test_missing_volume_founds_no_second_cluster(network, names):
    nodes = network.boot(*names)
    mount = "mkdir -p /srv/volume/lost+found /var/lib/raftmq; mount -B /srv/volume /var/lib/raftmq"
    for node in nodes:
        node.run(mount)
    application = Application(nodes[0], create_cluster(nodes[0], *nodes))
    task = application.send()
    for node in nodes:
        node.shut_down()
    power_on(*nodes)
    with ThreadPoolExecutor() as pool:
        attempts = list(pool.map(lambda node: node.attempt(f"{INSTALL} --new 2>&1"), nodes))
    for done in attempts:
        print(done.stdout)
        assert done.returncode and "volume" in done.stdout and "Traceback" not in done.stdout
    for node in nodes:
        node.run("systemctl restart raftmq")
    for node in nodes:
        log = f"journalctl _SYSTEMD_INVOCATION_ID={unit_property(node, 'raftmq', 'InvocationID')}"
        poll(lambda node=node, log=log: "volume" in node.run(log), "the node to wait")
    for node in nodes:
        assert node.run("find /var/lib/raftmq -name '*.mdb'") == ""
    for node in nodes:
        node.run("systemctl stop raftmq")
    for node in nodes:
        node.run(f"{mount}; find /var/lib/raftmq -name '*.mdb' | grep .; systemctl start raftmq")
    wait_until_whole(*nodes)
    application.assert_runs(task)


def install_until(machine, call, number):
    """Run `install`, kill it before its nth such system call, and return whether it got there."""
    kill = f"strace -o /dev/null -e trace=/{call} -e inject=/{call}:signal=KILL:when={number}"
    done = machine.attempt(f"{kill} {INSTALL} --new || exit $?")
    assert done.returncode in (0, 137), done.stdout + done.stderr
    return done.returncode == 137


@pytest.mark.parametrize(
    "kills",
    [
        # Each run gets further, because it skips the files that are complete.
        [("rename", 1), *[("rename", 5)] * 4],
        [("vfork", number) for number in range(3, 9)],
    ],
    ids=["files", "commands"],
)
def test_killed_install_can_run_again(network, kills):
    [a] = network.boot("a")
    application = Application(a, init(a, a))
    for call, number in kills:
        assert install_until(a, call, number)
        assert_no_leaks(a)
    install(a, "--new")
    assert a.run("find /etc /root -name '*.partial'") == ""
    assert a.run("systemctl is-enabled raftmq raftmq-backup.timer").split() == ["enabled"] * 2
    a.run("systemctl is-active raftmq-backup.timer; systemctl start raftmq-backup; raftmq status")
    application.assert_runs(application.send())
