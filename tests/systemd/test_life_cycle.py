"""Moves, upgrades and uninstalls nodes, and replaces a lost cluster file, by the printed steps."""

import re

import pytest

from broker.version import __version__
from tests.support.cluster import ROOT
from tests.systemd.application import Application
from tests.systemd.image import build_wheel, run_on_host
from tests.systemd.leaks import RECORD_COMMANDS, assert_no_leaks
from tests.systemd.machines import poll
from tests.systemd.operations import (
    FILE,
    INSTALL,
    assert_rejected,
    backups,
    copy_file,
    create_cluster,
    init,
    install,
    query,
    wait_until_ready,
    wait_until_whole,
)
from tests.upgrade.earlier import LATEST

pytestmark = [pytest.mark.long, pytest.mark.timeout(600, func_only=True)]

LOAD = """
import os, time
from shop import double

results = []
while not os.path.exists("stop"):
    results.append(double.delay(len(results)))
    time.sleep(0.1)
assert [each.get(timeout=90) for each in results] == [2 * n for n in range(len(results))]
open("done", "w").write(str(len(results)))
"""


def printed_commands(output):
    return re.findall(r"(?m)^    (\S.*)", output)


def leftovers(machine):
    return machine.run("find /etc /var/lib -path '*raftmq*' -prune -print | sort").split()


def test_node_moves_to_new_machine_under_load(network):
    client, a, b, c, d = network.boot("app", "a", "b", "c", "d")
    Application(client, create_cluster(client, a, b, c)).start_worker()
    client.path("load.py").write_text(LOAD)
    client.run(
        "systemd-run --unit load --same-dir -p EnvironmentFile=/root/shop.env python load.py"
    )
    c.run("systemctl start raftmq-backup")
    assert "n3" in [job["name"] for job in query(a, "status")["backup"]["jobs"]]
    assert_rejected(c, "raftmq uninstall", "still part of its cluster", "raftmq cluster remove n3")
    assert_rejected(client, "raftmq init --remove e", "no node 'e'")

    init(client, d, options="--add")
    install(d)
    remove, uninstall, update = printed_commands(client.run("raftmq init --remove c 2>&1"))
    a.run(remove)
    assert "Keeping /var/lib/raftmq," in c.run(uninstall)
    copy_file(client, a, b, d)
    for node in (a, b, d):
        node.run(update)

    states = {each["node"]: each["state"] for each in query(a, "cluster members")["nodes"]}
    assert [node for node, state in states.items() if state != "removed"] == ["n1", "n2", "n4"]
    assert "n3" not in [job["name"] for job in query(a, "status")["backup"]["jobs"]]
    client.run("touch stop")
    assert int(poll(lambda: client.attempt("cat done").stdout, "every task's result")) > 10
    assert leftovers(c) == ["/var/lib/raftmq", "/var/lib/raftmq-backup"] and backups(c)
    assert c.run("systemctl list-units --all --no-legend --state=active,failed 'raftmq*'") == ""
    assert "raftmq-" not in c.run("raftmq context list")

    client.run(f"cp {FILE} saved")
    init(client, c, options="--add")
    copy_file(client, a)
    assert "n3 (c) was removed: run `raftmq init --remove n3`" in install(a)
    assert_rejected(c, INSTALL, "from before its removal", "--delete-data")
    client.run(f"mv saved {FILE}")

    a.crash()
    poll(lambda: query(b, "status").get("failures_tolerated") == 0, "the crash to be noticed")
    assert_rejected(b, "raftmq cluster remove n4 --yes", "majority")
    application = Application(client, client.run("raftmq init --show-url"))
    assert application.result(application.send()) == "42"


def test_uninstalled_machine_can_be_installed_again(network):
    [a] = network.boot("a")
    create_cluster(a, a)
    a.run("systemctl start raftmq-backup; echo own > /etc/raftmq/tls.crt")
    assert_rejected(a, "raftmq uninstall", "--force")
    assert_rejected(a, "raftmq uninstall --force", "--yes")
    assert "/etc/raftmq/admin.password" in a.run("raftmq uninstall --force --dry-run")
    # The file that cannot be deleted interrupts the command after the settings are gone.
    a.run("mount --bind /etc/raftmq/ca.crt /etc/raftmq/ca.crt")
    assert "run this command again" in a.attempt("raftmq uninstall --force --yes").stderr
    a.run("umount /etc/raftmq/ca.crt")
    assert "Keeping your own /etc/raftmq/tls.crt" in a.run("raftmq uninstall")
    a.run(f"rm {FILE} /etc/raftmq/tls.crt")
    url = init(a, a)
    assert_rejected(a, f"{INSTALL} --new", "already has the data")
    locked = "flock /var/lib/raftmq/node.lock raftmq uninstall --delete-data --yes"
    assert_rejected(a, locked, "locked by another process")
    a.run("raftmq uninstall --delete-data --yes")
    assert backups(a)
    install(a, "--new")
    application = Application(a, url)
    application.assert_runs(application.send())


def test_uninstalling_during_backup_leaves_no_failed_unit_and_names_drop_ins(network):
    [a] = network.boot("a")
    create_cluster(a, a)
    drop_ins = (
        "/etc/systemd/system/raftmq-backup.service.d/slow.conf",
        "/etc/systemd/system.control/raftmq.service.d/50-MemoryMax.conf",
    )
    a.run(f"""
        systemctl stop raftmq-backup.timer raftmq-backup
        mkdir $(dirname {drop_ins[0]})
        printf '[Service]\\nExecStart=sleep 600\\n' > {drop_ins[0]}
        systemctl daemon-reload
        systemctl set-property raftmq MemoryMax=4G
        systemctl start --no-block raftmq-backup""")
    poll(lambda: a.attempt("pgrep -fx 'sleep 600'").stdout, "the backup's last step")
    for option in ("--dry-run", "--yes"):
        output = a.run(f"raftmq uninstall --force {option}")
        assert f"Keeping your own {', '.join(drop_ins)}," in output
        assert output.count("Keeping your own") == 1
    assert a.run("systemctl list-units --all --no-legend --state=active,failed 'raftmq*'") == ""
    assert a.run("systemctl is-system-running") == "running"
    assert all(a.path(name).exists() for name in drop_ins)


def test_running_node_is_adopted_after_losing_its_record(network):
    a, b = network.boot("a", "b")
    create_cluster(a, a, b)
    a.run("rm /etc/raftmq/installed.json")
    assert "The node is ready" in install(a)


def test_cluster_whose_file_is_lost_gets_another_and_adds_a_node(network):
    client, a, b, c, d = network.boot("app", "a", "b", "c", "d")
    task = Application(client, create_cluster(client, a, b, c)).send()
    for machine in (client, a, b, c):
        machine.run(f"rm {FILE}")
    certificate = a.path("/etc/raftmq/tls.crt").read_bytes()
    for file in ("/etc/raftmq/admin.password", "/etc/raftmq/app.password"):
        a.run(f"cp {file} saved; echo a-wrong-password > {file}")
        assert_rejected(a, "raftmq init --recover", f"rejects {file}")
        a.run(f"cat saved > {file}; rm saved")
    assert_rejected(client, "raftmq init --recover", "that `raftmq install` has set up")
    assert "need both CAs" in a.run(f"{RECORD_COMMANDS} raftmq init --recover 2>&1")
    assert_rejected(a, "raftmq init --recover", "already exists")
    assert_no_leaks(a)
    b.run("raftmq init --recover --file other.cluster")

    url = init(a, d, options="--add")
    copy_file(a, b, c)
    assert_rejected(a, f"{INSTALL} --renew", "has not been distributed")
    for node in (a, b):
        assert_rejected(d, INSTALL, "does not trust the cluster file's new CA")
        install(node)
    assert_rejected(a, f"{INSTALL} --renew", "does not trust the cluster file's new CA")
    install(c)
    assert a.path("/etc/raftmq/tls.crt").read_bytes() == certificate
    for node in (a, b, c):
        poll(lambda node=node: len(query(node, "status")["trusted_cas"]) == 2, "the new CA")
    install(d)
    wait_until_whole(a, b, c, d)
    b.run("raftmq init --file other.cluster --add d")
    assert_rejected(b, "raftmq install other.cluster", "n4 (d) has a certificate from a CA")
    a.crash()
    Application(client, url).assert_runs(task)


def test_installation_names_why_each_peer_is_missing(network):
    client, a, _ = network.boot("app", "a", "b")
    a.run("ip neighbor add 192.0.2.3 lladdr 02:00:00:00:00:ff dev eth0")  # drops like a firewall
    client.run("raftmq init --no-resolve a b c mistyped")
    copy_file(client, a)
    output = install(a, "--new --node-id n1")
    assert "n2 (b) refused" in output and "n3 (c) timed out" in output
    assert "n4 (mistyped) has a name that this machine cannot resolve" in output


def test_cluster_of_previous_release_upgrades_by_printed_steps(network, tmp_path):
    run_on_host("git", "clone", "--quiet", "--shared", ROOT, tmp_path / "old")
    run_on_host("git", "-C", tmp_path / "old", "checkout", "--quiet", LATEST)
    old, new = build_wheel(tmp_path / "old", tmp_path / "a"), build_wheel(ROOT, tmp_path / "b")

    def install_package(machine, wheel):
        machine.path(wheel.name).write_bytes(wheel.read_bytes())
        machine.run(f"pip install --quiet --no-index --no-deps --force-reinstall {wheel.name}")

    client, *nodes = network.boot("app", "a", "b", "c")
    for machine in (client, *nodes):
        install_package(machine, old)
    application = Application(client, create_cluster(client, *nodes))
    task = application.send()
    for node in nodes:
        install_package(node, new)
        output = install(node)
        assert f"still runs 0.5.0, but this package is {__version__.partition('+')[0]}" in output
        node.run("\n".join(printed_commands(output)))
        wait_until_ready(node)
        assert "still runs" not in install(node)
    application.assert_runs(task)
