"""Searches a machine for the secrets of its cluster file."""

import json

from tests.systemd.operations import FILE

RECORD_COMMANDS = "strace -f --seccomp-bpf -e trace=execve -s 4096 -o commands.log"
"""Saves the arguments of short-lived processes in a world-readable file for the search."""


def assert_no_leaks(machine):
    cluster = json.loads(machine.path(FILE).read_text())
    ca_keys = [_private_part(ca["key"]) for ca in cluster["cas"] if ca["key"]]
    assert _files_with(machine, ca_keys) == [f"/root/{FILE}"]

    secrets = [cluster[name] for name in ("cluster_secret", "admin_password", "app_password")]
    secrets += ca_keys
    if (key := machine.path("/etc/raftmq/tls.key")).exists():
        secrets.append(_private_part(key.read_text()))
    assert _files_with(machine, secrets, "-perm -o=r") == []
    visible = machine.run("journalctl --all -o export; ps axww; systemctl show --all 'raftmq*'")
    assert [line for line in visible.splitlines() if any(each in line for each in secrets)] == []


def _private_part(pem):
    """Return a PEM key's second line of data, because the first is mostly a constant header."""
    return pem.splitlines()[2]


def _files_with(machine, strings, condition=""):
    """Search the files that are not part of the image."""
    script = f"find / /run /tmp /dev/shm -xdev -type f -newer /etc/hostname {condition}"
    found = []
    for name in machine.run(f"{script} -ignore_readdir_race").splitlines():
        try:
            data = machine.path(name).read_bytes()
        except FileNotFoundError:
            continue
        if any(each.encode() in data for each in strings):
            found.append(name)
    return found
