"""Tests which events start the node and its backups."""

import pytest

from tests.systemd.application import Application
from tests.systemd.machines import poll, power_on
from tests.systemd.operations import (
    assert_rejected,
    backups,
    create_cluster,
    unit_property,
    wait_until_ready,
)

pytestmark = [pytest.mark.long, pytest.mark.timeout(600, func_only=True)]

DETACH = "mv /srv/volume /srv/late; ln -s /dev/null/missing /srv/volume"
ATTACH = "rm /srv/volume; mv /srv/late /srv/volume"
# systemd queues this job when a mount's device disappears.
LOSE = f"{DETACH}; systemctl stop var-lib-raftmq.mount"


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
    machine.run(f"systemctl disable raftmq-backup.timer; {DETACH}")  # it could retry the mount
    machine.shut_down()
    power_on(machine)
    wait_for_failed_starts(machine, 1)


def failed_starts(machine):
    return machine.run("journalctl -b -u raftmq").count("Dependency failed")


def wait_for_failed_starts(machine, count):
    poll(lambda: failed_starts(machine) >= count, f"{count} failed starts")
    assert machine.run("ls -A /var/lib/raftmq") == ""


def assert_stopped(machine, units=("raftmq-retry", "raftmq")):
    for unit in units:
        assert unit_property(machine, unit, "ActiveState") in ("inactive", "failed")
        assert unit_property(machine, unit, "Job") == ""


def test_late_volume_starts_node(machine):
    application = Application(machine, create_cluster(machine, machine))
    task = application.send()
    boot_without_volume(machine)
    wait_for_failed_starts(machine, 3)
    machine.run(ATTACH)
    wait_until_ready(machine)
    application.assert_runs(task)
    assert unit_property(machine, "raftmq-retry", "SubState") == "exited"


def test_node_returns_after_its_volume_was_gone(machine):
    application = Application(machine, create_cluster(machine, machine))
    machine.run("systemctl disable --now raftmq-backup.timer")
    crash = "systemctl kill -s KILL raftmq"
    await_restart = "until systemctl show raftmq | grep SubState=auto-restart; do :; done"
    losses = (
        LOSE,
        f"{crash}; {await_restart}; {LOSE}",  # an I/O error comes before systemd notices
        f"{DETACH}; umount --lazy /var/lib/raftmq; {crash}",  # systemd stops nothing
        f"{LOSE}; systemctl stop var-lib-raftmq.mount",  # the device flaps
    )
    tasks = []
    for loss in losses:
        tasks.append(application.send())
        before = failed_starts(machine)
        machine.run(loss)
        wait_for_failed_starts(machine, before + 1)
        machine.run(ATTACH)
        wait_until_ready(machine)
    application.assert_runs(tasks[0])
    assert [application.result(task) for task in tasks] == ["42"] * len(losses)
    machine.run("systemctl start poweroff.target --no-block")  # a later job could cancel this one
    machine.wait_until_off()


def test_stopped_node_does_not_return_with_its_volume(machine):
    create_cluster(machine, machine)
    machine.run(f"systemctl disable --now raftmq-backup.timer; systemctl stop raftmq; {LOSE}")
    assert_stopped(machine)
    machine.run(f"{ATTACH}; systemctl start raftmq")
    poll(lambda: unit_property(machine, "raftmq-retry", "SubState") == "exited", "the attempt")
    machine.run("systemctl stop raftmq var-lib-raftmq.mount")
    assert_stopped(machine)
    machine.run(f"systemctl start raftmq; {LOSE}")
    wait_for_failed_starts(machine, 1)
    machine.run(f"systemctl stop raftmq; {ATTACH}; mount -a")
    assert_stopped(machine)


def test_uninstall_does_not_claim_to_delete_an_unmounted_volume(machine):
    create_cluster(machine, machine)
    machine.run("""
        systemctl disable --now raftmq-backup.timer
        systemctl stop raftmq raftmq-backup
        umount /var/lib/raftmq
        echo '# /srv/old /var/lib none bind 0 0' >> /etc/fstab
        echo '/srv/b /var/lib/raftmq-backup/a\\040b/ none bind,noauto 0 0' >> /etc/fstab""")
    uninstall = "raftmq uninstall --force --yes"
    for options, volume in (
        ("--delete-data", "/var/lib/raftmq"),
        ("--delete-data --dry-run", "/var/lib/raftmq"),
        ("--delete-backups", "/var/lib/raftmq-backup/a b"),
    ):
        assert_rejected(machine, f"{uninstall} {options}", f"{volume} is in /etc/fstab")
    assert "Keeping /var/lib/raftmq," in machine.run(uninstall)
    assert_rejected(machine, f"{uninstall} --delete-data", "not mounted")
    assert machine.run("ls -A /srv/volume") != ""
    machine.run(f"mount /var/lib/raftmq; {uninstall} --delete-data")
    assert machine.run("ls -A /srv/volume") == ""


def test_node_stays_stopped_with_a_required_unit_that_is_no_volume(machine):
    create_cluster(machine, machine)
    machine.run("""
        cd /etc/systemd/system; mkdir raftmq.service.d
        printf '[Service]\\nExecStart=sleep 600\\n' > vpn.service
        printf '[Unit]\\nRequires=vpn.service\\nAfter=vpn.service\\n' > raftmq.service.d/vpn.conf
        systemctl daemon-reload; systemctl restart raftmq""")
    poll(lambda: unit_property(machine, "raftmq-retry", "SubState") == "exited", "the last attempt")
    machine.run("systemctl stop vpn")
    assert_stopped(machine, ("raftmq-retry", "raftmq", "vpn"))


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
    poll(lambda: unit_property(machine, "raftmq-retry", "SubState") == "exited", "the last attempt")
    assert_stopped(machine, ["raftmq"])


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
