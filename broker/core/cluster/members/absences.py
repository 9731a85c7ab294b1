"""Tracks how long each member has been up or down.

Every node does this, so a new leader continues where the previous one stopped.
"""

from typing import Final

from broker.core.cluster.cluster import Cluster
from broker.core.cluster.replica_moves import majority

STEADY_MS: Final = 60_000
"""Longer than a restart takes or a node in a crash loop runs. It is capped at `absent_ms`."""


class Absences:
    """A member is up while it takes part in its shards, so a full or stalled node is down.

    An absence ends only when the node is steady, or a node that keeps failing would never have one.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._steady_ms = min(STEADY_MS, cluster.config.absent_ms)
        self._up_since: dict[str, int] = {}
        self._down_since: dict[str, int] = {}
        self._majority_ms = cluster.now_ms  #: when a majority was last up

    def observe(self) -> None:
        now_ms, names = self._cluster.now_ms, self._cluster.placement.member_names()
        self._up_since = {
            name: self._up_since.get(name, now_ms) for name in names if self.is_up(name)
        }
        if len(self._up_since) >= majority(len(names)):
            self._majority_ms = now_ms
        elif now_ms - self._majority_ms >= self._steady_ms:
            self._down_since.clear()  # this node may be the one that is cut off
        self._down_since = {
            name: self._down_since.get(name, now_ms)
            for name in names
            if name not in self._up_since or (name in self._down_since and not self.is_steady(name))
        }

    def is_up(self, name: str) -> bool:
        cluster = self._cluster
        if name == cluster.node:
            return not cluster.is_out
        peer = cluster.peers.get(name)
        return peer is not None and peer.trusted and cluster.counts_for_quorum(peer)

    def is_steady(self, name: str) -> bool:
        """Return whether a member has been up for long enough to be given replicas."""
        now_ms = self._cluster.now_ms
        return now_ms - self._up_since.get(name, now_ms) >= self._steady_ms

    def has_failed(self, name: str) -> bool:
        """Return whether a member has been down for too long for a move to wait for it."""
        return self._down_ms(name) >= self._steady_ms

    def is_absent(self, name: str) -> bool:
        """Return whether a member has been down for long enough to recreate its replicas."""
        return self._down_ms(name) >= self._cluster.config.absent_ms

    def _down_ms(self, name: str) -> int:
        now_ms = self._cluster.now_ms
        return 0 if name in self._up_since else now_ms - self._down_since.get(name, now_ms)
