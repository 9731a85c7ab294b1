"""Profiles the nodes of a benchmark cluster.

If py-spy is on the PATH, it samples the unmodified nodes. Otherwise they run under cProfile, which
exaggerates the cost of small functions, so compare percentages rather than totals.
"""

import collections
import io
import pstats
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.cluster import Cluster, ClusterNode

LINES = 25
RATE_HZ = 250
STOP_S = 10.0


class ProfiledCluster(Cluster):
    """Cluster whose nodes run under cProfile and write a profile to their directory on exit."""

    def arguments(self, node: ClusterNode) -> list[str]:
        interpreter, *words = super().arguments(node)
        return [interpreter, "-m", "cProfile", "-o", str(node.directory / "profile"), *words]


class Sampler:
    """Samples every node of a running cluster with py-spy, from construction until `stop`."""

    def __init__(self, cluster: Cluster) -> None:
        self._raw = {node.id: node.directory / "stacks" for node in cluster.nodes}
        self._processes = [
            subprocess.Popen(
                ["py-spy", "record", "--nonblocking", "--rate", str(RATE_HZ), "--format", "raw",
                 "--output", str(self._raw[node.id]), "--pid", str(node.process.pid)],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
            )
            for node in cluster.nodes
            if node.process is not None
        ]  # fmt: skip

    def stop(self) -> str:
        """Stop sampling and return a report of the hottest functions across all nodes."""
        for process in self._processes:
            process.send_signal(2)
        for process in self._processes:
            try:
                process.wait(STOP_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        return describe_stacks(path.read_text() for path in self._raw.values() if path.exists())


def can_sample() -> bool:
    """Return whether py-spy is installed."""
    return shutil.which("py-spy") is not None


def describe_stacks(texts: collections.abc.Iterable[str]) -> str:
    """Format each frame's percentage of the samples, excluding and including its callees."""
    inner: collections.Counter[str] = collections.Counter()
    anywhere: collections.Counter[str] = collections.Counter()
    for text in texts:
        for line in text.splitlines():
            stack, _, count = line.rpartition(" ")
            frames = stack.split(";")
            inner[frames[-1]] += int(count)
            for frame in set(frames):
                anywhere[frame] += int(count)
    total = max(1, inner.total())
    lines = [f"{total} samples of all nodes", "share  self"]
    lines += [f"{100 * n / total:5.1f}  {frame}" for frame, n in inner.most_common(LINES)]
    lines += ["share  including callees"]
    lines += [f"{100 * n / total:5.1f}  {frame}" for frame, n in anywhere.most_common(LINES)]
    return "\n".join(lines)


def describe_profiles(directory: Path) -> str:
    """Report the functions with the most self time across the profiles in `directory`."""
    profiles = sorted(str(path) for path in directory.glob("*/profile"))
    if not profiles:
        return f"no node left a profile below {directory}"
    text = io.StringIO()
    stats = pstats.Stats(*profiles, stream=text)
    stats.strip_dirs().sort_stats("tottime").print_stats(LINES)
    return text.getvalue()


if __name__ == "__main__":
    print(describe_profiles(Path(sys.argv[1])))
