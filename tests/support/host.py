"""Isolates test nodes from the state of this machine, and counts the cores that tests may use."""

import os
import tempfile
from collections.abc import MutableMapping
from contextlib import suppress
from pathlib import Path
from typing import Literal

FIXED_HOST = str(Path(__file__).resolve().with_name("fixed_host"))
_DEVICES = "TEST_HOST_DEVICES"


def use_fixed_readings(*folders: Path) -> None:
    """Give fixed readings to all nodes that this process starts, directly or not.

    Free space is fixed on the file systems of `folders`, the checkout and the temporary directory.
    A file system that a test mounts therefore keeps its real readings.
    """
    paths = (Path(each).resolve() for each in (*folders, FIXED_HOST, tempfile.gettempdir()))
    existing = (next(filter(Path.exists, (path, *path.parents))) for path in paths)
    os.environ[_DEVICES] = " ".join(str(path.stat().st_dev) for path in existing)
    os.environ["TEST_RUNNER_PID"] = str(os.getpid())  # its own modules must stay unchanged
    keep_fixed_readings(os.environ)


def keep_fixed_readings(environment: MutableMapping[str, str]) -> None:
    """Make `use_fixed_readings` apply to an environment whose PYTHONPATH has been replaced."""
    if _DEVICES in environment:
        folders = environment.get("PYTHONPATH", "").split(os.pathsep)
        others = (each for each in folders if each not in ("", FIXED_HOST))
        environment["PYTHONPATH"] = os.pathsep.join([FIXED_HOST, *others])


def real_readings(*readings: Literal["space", "latency", "memory", "cpu"]) -> dict[str, str]:
    """Return the settings for a cluster whose nodes take these readings from the machine."""
    return {"TEST_REAL_READINGS": " ".join(readings)}


def fixed_space(disk: Path) -> dict[str, str]:
    """Return the settings for a cluster whose nodes never notice that a mounted disk is full."""
    return {_DEVICES: f"{os.environ[_DEVICES]} {disk.stat().st_dev}"}


def usable_cores(root: Path = Path("/")) -> float:
    """Return the number of cores that this process's CPU affinity and cgroup quotas allow."""
    # Programs that run on earlier releases import this module too.
    from broker.system.process_limits import cgroup_folders

    has_affinity = hasattr(os, "sched_getaffinity")
    limits: list[float] = [len(os.sched_getaffinity(0)) if has_affinity else os.cpu_count() or 1]
    for folder in cgroup_folders("cpu", root):
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
            with suppress(OSError):  # the files belong to the other cgroup version
                quota, period = " ".join((folder / name).read_text() for name in names).split()
                if quota.isdigit():  # not "max" or -1
                    limits.append(int(quota) / int(period))
    return min(limits)
