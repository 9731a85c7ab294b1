"""Tests which events start the node and its backups."""

import pytest

from tests.systemd.application import Application
from tests.systemd.machines import poll, power_on
from tests.systemd.operations import (
    backups,
    create_cluster,
    unit_property,
    wait_until_ready,
)

pytestmark = [pytest.mark.long, pytest.mark.timeout(600, func_only=True)]

ATTACH = "rm /srv/volume; mv /srv/late /srv/volume"


@pytest.fixture
def machine(network):
    """A machine whose data directory is in fstab. A container has no devices, so it is bound."""
    [a] = network.boot("a")
    a.run("""
        mkdir /srv/volume /var/lib/raftmq
        echo '/srv/volume /var/lib/raftmq none bind,nofail 0 0' >> /etc/fstab
        systemctl daemon-reload
        mount /var/lib/raftmq""")
    return a


def boot_without_volume(machine):
    machine.run("""
        systemctl disable raftmq-backup.timer  # so that nothing else can retry the mount
        mv /srv/volume /srv/late
        ln -s /dev/null/missing /srv/volume""")
    machine.shut_down()
    power_on(machine)
    poll(lambda: "Dependency failed" in machine.run("journalctl -b -u raftmq"), "the failure")
    assert machine.run("ls -A /var/lib/raftmq") == ""


def assert_stopped(machine):
    for unit in ("raftmq-retry", "raftmq"):
        assert unit_property(machine, unit, "ActiveState") in ("inactive", "failed")
        assert unit_property(machine, unit, "Job") == ""


def test_late_volume_starts_node(machine):
    application = Application(machine, create_cluster(machine, machine))
    task = application.send()
    boot_without_volume(machine)
    poll(lambda: unit_property(machine, "raftmq-retry", "NRestarts") != "0", "another attempt")
    machine.run(ATTACH)
    wait_until_ready(machine)
    application.assert_runs(task)
    assert unit_property(machine, "raftmq-retry", "ActiveState") == "inactive"


def test_stopped_node_stays_stopped_until_it_is_started(machine):
    create_cluster(machine, machine)
    boot_without_volume(machine)
    machine.run(f"systemctl stop raftmq; {ATTACH}; mount -a")
    assert_stopped(machine)
    for _ in range(10):
        machine.run("systemctl start raftmq; systemctl stop raftmq")
        assert_stopped(machine)
    machine.run("systemctl restart raftmq")
    wait_until_ready(machine)


def test_invalid_setting_is_not_retried(machine):
    create_cluster(machine, machine)
    machine.run("echo RAFTMQ_PORT=none >> /etc/raftmq.env; systemctl restart raftmq")
    poll(lambda: unit_property(machine, "raftmq", "ActiveState") == "failed", "the node to exit")
    assert_stopped(machine)


def test_installation_and_boot_start_backup_but_reload_does_not(network):
    [a] = network.boot("a")
    a.run("""
        cd /etc/systemd/system
        mkdir raftmq-backup.timer.d
        printf '[Timer]\\nRandomizedDelaySec=0\\n' > raftmq-backup.timer.d/prompt.conf
        systemd-run --unit uptime --on-boot=30s --timer-property AccuracySec=1s touch /run/up""")
    poll(a.path("/run/up").exists, "the time of the backup after a boot to pass")
    create_cluster(a, a)
    poll(lambda: backups(a), "the backup after the installation")
    poll(lambda: unit_property(a, "raftmq-backup.timer", "SubState") == "waiting", "its end")
    run = unit_property(a, "raftmq-backup", "InvocationID")
    a.run("systemctl daemon-reload")
    assert unit_property(a, "raftmq-backup.timer", "NextElapseUSecMonotonic") == "0"
    assert unit_property(a, "raftmq-backup", "InvocationID") == run
    assert unit_property(a, "raftmq-backup", "Result") == "success"
    a.shut_down()
    power_on(a)
    poll(lambda: len(backups(a)) > 1, "the backup after the boot")
