"""Reads this process's memory usage and cgroup limits, which are available only on Linux."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath


def own_memory() -> int | None:
    """Return the resident memory that is not file-backed and so cannot be reclaimed, in bytes."""
    try:
        statm = os.open("/proc/self/statm", os.O_RDONLY)  # a file object is much slower
    except OSError:
        return None
    try:
        _, resident, of_files = os.read(statm, 256).split()[:3]
    finally:
        os.close(statm)
    return (int(resident) - int(of_files)) * os.sysconf("SC_PAGE_SIZE")


def memory_limit(root: Path = Path("/")) -> int:
    """Return the lowest cgroup memory limit of this process, capped at the physical memory."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    for folder in cgroup_folders("memory", root):
        for name in ("memory.max", "memory.high", "memory.limit_in_bytes"):
            # The file may belong to the other cgroup version, or contain "max".
            with suppress(OSError, ValueError):
                limits.append(int((folder / name).read_text()))
    return min(limits)


def cgroup_folders(controller: str, root: Path = Path("/")) -> Iterator[Path]:
    """Yield the directories of this process's cgroup and its ancestors, for cgroup v1 and v2.

    In a container, some of them don't exist because its own cgroup is mounted as the root.
    """
    try:
        lines = (root / "proc/self/cgroup").read_text(errors="surrogateescape").splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, group = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            mount = root / "sys/fs/cgroup" / (controller if controllers else "")
            path = PurePosixPath(group.lstrip("/"))
            yield from (mount / each for each in (path, *path.parents))


def throttling_files(root: Path = Path("/")) -> list[Path]:
    """Return the `cpu.stat` files of the cgroups that limit this process's CPU time."""
    found = []
    for folder in cgroup_folders("cpu", root):
        for name in ("cpu.max", "cpu.cfs_quota_us"):
            with suppress(OSError):
                if (folder / name).read_text()[:1].isdigit():  # not "max" or -1
                    found.append(folder / "cpu.stat")
    return found


def throttled_seconds(files: list[Path]) -> float:
    """Return the total time for which the kernel has throttled the given cgroups."""
    total = 0.0
    for file in files:
        with suppress(OSError, ValueError):
            counts = dict(map(str.split, file.read_text().splitlines()))
            total += int(counts.get("throttled_usec", 0)) / 1e6
            total += int(counts.get("throttled_time", 0)) / 1e9
    return total
