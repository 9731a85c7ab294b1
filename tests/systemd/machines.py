"""Boots machines with systemd-nspawn, in a network that has no route to the host or beyond.

All processes, mounts and interfaces belong to the namespaces of one process, which exits when its
standard input closes. The kernel therefore removes them even if the test run is killed.
"""

import os
import shlex
import signal
import subprocess
import time
import uuid
from pathlib import Path

import psutil

from tests.systemd.image import SetupError, run_on_host

ADDRESSES = {
    name: f"192.0.2.{number}" for number, name in enumerate(("a", "b", "c", "d", "e", "app"), 1)
}
"""Every machine resolves these host names."""
WAIT_S = 120

_OWNER = """
mkdir "$1" || exit
unshare --net --mount --pid --fork --mount-proc bash -ec '
    mount --bind "$2" /sys/fs/cgroup
    mount -t tmpfs -o mode=755 tmpfs /run
    ip link add switch up type bridge
    echo ready
    read -r || true' - "$@"
find "$1" -depth -type d -delete
"""
_CREATE = """
mkdir -p /run/machines/$name
mount -t tmpfs -o size=16G tmpfs /run/machines/$name
cd /run/machines/$name
mkdir changes work root
mount -t overlay -o "lowerdir=$image,upperdir=changes,workdir=work" overlay root
echo $name > root/etc/hostname
echo "$hosts" > root/etc/hosts
: > root/etc/resolv.conf
systemd-id128 new > root/etc/machine-id
rm -f root/etc/systemd/system/timers.target.wants/*
ip netns add $name
ip -n $name link set lo up
ip link add name to-$name master switch up type veth peer name eth0 netns $name
ip -n $name address add $address/24 dev eth0
# A replacement keeps the hardware address, which the other machines have cached.
ip -n $name link set eth0 address 02:00:00:00:00:0${address##*.} up
"""
# systemd-nspawn exits with 133 when the machine reboots.
_BOOT = """
mkdir -p "$cgroup"
while
    find "$cgroup" -mindepth 1 -depth -type d -delete
    status=0
    (
        echo 0 > "$cgroup/cgroup.procs"
        exec systemd-nspawn --boot --directory=/run/machines/$name/root --machine=$name \
            --network-namespace-path=/run/netns/$name --register=no --keep-unit --settings=no \
            --resolv-conf=off --timezone=off --link-journal=no --console=read-only
    ) || status=$?
    [ $status = 133 ]
do :; done > /run/machines/$name/console 2>&1
"""
_ENTER = """
read -r pid < {cgroup}/payload/init.scope/cgroup.procs || exit
exec nsenter --target "$pid" --all /usr/bin/env -i --chdir=/root HOME=/root LANG=C.UTF-8 \
    PATH=/opt/raftmq/bin:/usr/sbin:/usr/bin bash -e -o pipefail -c "umask 022; ${{*:-bash}}"
"""


def poll(condition, what):
    """Return the first true result of a check that starts processes."""
    deadline = time.monotonic() + WAIT_S
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited {WAIT_S} s for {what}"
        time.sleep(0.3)
    return result


class Network:
    def __init__(self, image):
        self.image = image
        self.machines = {}
        mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
        self.hierarchy = next((Path(each[1]) for each in mounts if each[2] == "cgroup2"), None)
        if self.hierarchy is None:
            raise SetupError("the systemd tests need a mounted cgroup2 file system")
        own = Path("/proc/self/cgroup").read_text().rpartition("0::/")[2].strip()
        self.cgroup = Path(own, f"raftmq-test-{uuid.uuid4().hex[:8]}")
        self._owner = subprocess.Popen(
            ["sh", "-c", _OWNER, "-", self.hierarchy / self.cgroup, self.hierarchy],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        if (line := self._owner.stdout.readline()) != "ready\n":
            self._owner.communicate()
            raise SetupError(f"cannot create namespaces and cgroups on this host: {line}")
        self._pid = psutil.Process(self._owner.pid).children(recursive=True)[-1].pid

    def command(self, script, **variables):
        """Return the command that runs a script in the network's namespaces."""
        enter = ("nsenter", f"--target={self._pid}", "--net", "--mount", "--pid")
        settings = [f"{name}={value}" for name, value in variables.items()]
        return [*enter, "env", *settings, "bash", "-ec", script]

    def boot(self, *names):
        """Return new machines with these names. Each replaces any earlier machine of its name."""
        for name in self.machines.keys() & names:
            self.machines.pop(name).destroy()
        machines = [Machine(self, name) for name in names]
        self.machines.update(zip(names, machines, strict=True))
        power_on(*machines)
        return machines

    def close(self):
        output, _ = self._owner.communicate(timeout=WAIT_S)
        for machine in self.machines.values():
            machine.wait_until_off()
        assert self._owner.returncode == 0, output


class Machine:
    """A container whose disk is in memory, and survives a reboot."""

    def __init__(self, network, name):
        self.name = name
        self._network = network
        self._process = None
        self._cgroup = network.hierarchy / network.cgroup / name
        self.entry_script = _ENTER.format(cgroup=shlex.quote(str(self._cgroup)))
        # Debian's installer maps a machine's own name to a loopback address.
        hosts = {"localhost": "127.0.0.1", **ADDRESSES, name: "127.0.1.1"}
        self._manage(
            _CREATE,
            image=network.image,
            address=ADDRESSES[name],
            hosts="\n".join(f"{address} {host}" for host, address in hosts.items()),
        )

    def _manage(self, script, **variables):
        return run_on_host(*self._network.command(script, name=self.name, **variables))

    def attempt(self, script, input=""):
        """Run a shell script as root in /root, and return the completed process."""
        command = ["sh", "-c", self.entry_script, "-", script]
        return subprocess.run(
            command, input=input, capture_output=True, errors="replace", timeout=2 * WAIT_S
        )

    def run(self, script, input=""):
        """Return the output of a script that must succeed."""
        done = self.attempt(script, input)
        assert done.returncode == 0, f"{self.name}: {script}\n{done.stdout}{done.stderr}"
        return done.stdout.strip()

    def path(self, path):
        """Return the host's path to a file of the running machine."""
        return Path(f"/proc/{self._init_pid()}/root{Path('/root', path)}")

    def _init_pid(self):
        return int((self._cgroup / "payload/init.scope/cgroup.procs").read_text().split()[0])

    def start(self):
        cgroup = Path("/sys/fs/cgroup", self._network.cgroup, self.name)
        command = self._network.command(_BOOT, name=self.name, cgroup=cgroup)
        self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)

    def has_booted(self):
        if self._process.poll() is not None:
            console = self._manage("tail -n 20 /run/machines/$name/console")
            raise SetupError(f"machine {self.name} did not boot:\n{console}")
        return self.attempt("systemctl is-active multi-user.target").returncode == 0

    def shut_down(self):
        os.kill(self._init_pid(), signal.SIGRTMIN + 4)  # `systemctl poweroff`
        self.wait_until_off()

    def crash(self):
        os.kill(self._init_pid(), signal.SIGKILL)
        self.wait_until_off()

    def wait_until_off(self):
        if self._process is not None:
            self._process.wait(WAIT_S)

    def destroy(self):
        if self._process.poll() is None:
            self.crash()
        self._manage(
            "ip link delete to-$name; ip netns delete $name; umount -R /run/machines/$name"
        )


def power_on(*machines):
    for machine in machines:
        machine.start()
    for machine in machines:
        poll(machine.has_booted, f"{machine.name} to boot")
