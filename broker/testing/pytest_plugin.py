"""The pytest fixtures, for projects that load them by name instead of through the entry point."""

from broker.entry_points.pytest_plugin import _raftmq_node, raftmq_url, raftmq_worker

__all__ = ["_raftmq_node", "raftmq_url", "raftmq_worker"]
