"""Former name of `raftmq.pytest_plugin`, for projects that load the fixtures by name."""

from raftmq.pytest_plugin import _raftmq_node, raftmq_url, raftmq_worker

__all__ = ["_raftmq_node", "raftmq_url", "raftmq_worker"]
