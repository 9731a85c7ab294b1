"""An operator's commands, and checks of their results."""

import json
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import chain

from tests.systemd.machines import poll

FILE = "raftmq.cluster"
INSTALL = f"raftmq install {FILE}"
OWN_FILES = ("/var/lib/raftmq", "/var/lib/systemd/timers", "/tmp/systemd-", "/var/tmp/systemd-")


def copy_file(source, *machines, name=FILE):
    data = source.path(name).read_bytes()
    for machine in machines:
        machine.path(name).touch(0o600)
        machine.path(name).write_bytes(data)


def init(origin, *machines, options=""):
    """Write the cluster file on `origin`, copy it to the machines, and return the URL."""
    url = origin.run(f"raftmq init {options} {' '.join(each.name for each in machines)}")
    copy_file(origin, *machines)
    return url


def install(machine, options="", wrapper=""):
    """Return the output of a successful `raftmq install`, which is also kept in install.log."""
    output = machine.run(f"{wrapper} {INSTALL} {options} 2>&1 | tee -a install.log")
    print(f"{machine.name}# {INSTALL} {options}\n{output}")
    return output


def create_cluster(origin, *machines):
    """Install all machines at the same time, as configuration tools do, and return the URL."""
    url = init(origin, *machines)
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda machine: install(machine, "--new"), machines))
    wait_until_whole(*machines)
    return url


def query(machine, command):
    """Return the JSON output of a command that uses root's context, or {} if it has none."""
    return json.loads(machine.attempt(f"raftmq {command} --json").stdout or "{}")


def wait_until_whole(*machines):
    """Wait until every machine votes and no shard lacks a voter. Return the members by name."""

    def members():
        cluster = query(machines[-1], "cluster members")
        nodes = {each["node"]: each for each in cluster.get("nodes", ())}
        votes = [each["votes"] for each in nodes.values()]
        fewest = min(Counter(chain.from_iterable(votes)).values(), default=0)
        is_whole = len(nodes) == len(machines) and all(votes) and fewest >= min(3, len(nodes))
        return cluster.get("settled") and is_whole and nodes

    wait_until_ready(*machines)
    return poll(members, f"{len(machines)} members")


def wait_until_ready(*machines):
    for machine in machines:
        poll(lambda each=machine: query(each, "status").get("ready"), f"{machine.name} to be ready")


def backups(machine):
    return sorted(machine.path("/var/lib/raftmq-backup").glob("*.backup"))


def unit_property(machine, unit, name):
    return machine.run(f"systemctl show --value -p {name} {unit}")


def file_tree(machine):
    """Return a line for each file, which changes with its contents, mode or owner."""
    script = r"""find / /tmp -xdev -path /var/log/journal -prune \
        -o -type d -printf '%p %m %U %G\n' -o -printf '%p %m %U %G %s %T@\n'"""
    return set(machine.run(script).splitlines())


def assert_rejected(machine, command, *phrases):
    """Check that a command fails with a message that has these phrases, and changes no file."""
    before, node = file_tree(machine), unit_property(machine, "raftmq", "MainPID")
    done = machine.attempt(command)
    print(f"{machine.name}# {command}\n{done.stdout}{done.stderr}")
    assert done.returncode in (1, 2) and "Traceback" not in done.stderr
    assert [phrase for phrase in phrases if phrase not in done.stderr] == []
    changed = file_tree(machine) ^ before
    if node not in ("", "0"):  # a running node and its backup job write their own files
        assert unit_property(machine, "raftmq", "MainPID") == node
        changed = {line for line in changed if not line.startswith(OWN_FILES)}
    assert changed == set()
    return done.stderr
