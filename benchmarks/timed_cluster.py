"""A cluster of the nodes in `timed_node.py`."""

from tests.support.cluster import Cluster, ClusterNode


class TimedCluster(Cluster):
    """Cluster whose nodes record their slow loop iterations."""

    def arguments(self, node: ClusterNode) -> list[str]:
        words = super().arguments(node)
        return ["benchmarks.timed_node" if word == "broker.cli" else word for word in words]

    def long_turns(self, since: float, name: str = "turns") -> list[float]:
        """Return the CPU times in ms of all slow loop iterations after `since`, longest first."""
        files = [node.directory / name for node in self.nodes]
        lines = [line for file in files if file.exists() for line in file.read_text().splitlines()]
        return sorted((float(b) for a, b in map(str.split, lines) if float(a) >= since))[::-1]
