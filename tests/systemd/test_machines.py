"""The test machines are isolated from the host and from other runs."""

import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.systemd.machines import poll

pytestmark = [pytest.mark.long, pytest.mark.timeout(600, func_only=True)]


OTHER_RUN = """import sys
from tests.systemd.machines import Network
network = Network(sys.argv[1])
network.boot("a")
print(network.hierarchy / network.cgroup, flush=True)
input()
"""


def test_killed_run_leaves_nothing_and_spares_other_runs(image, network):
    [a] = network.boot("a")
    command = [sys.executable, "-c", OTHER_RUN, image]
    with psutil.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as run:
        cgroup = Path(run.stdout.readline().strip())
        processes = run.children(recursive=True)
        assert (cgroup / "a").exists()
        assert str(image) not in Path("/proc/mounts").read_text()
        assert "to-a" not in psutil.net_if_stats()
        run.kill()
    poll(lambda: not any(each.is_running() for each in processes), "the processes to exit")
    assert not cgroup.exists()
    assert a.run("ip route | cut -d ' ' -f 1") == "192.0.2.0/24"
    a.run("ip address show lo up | grep 127.0.0.1")
