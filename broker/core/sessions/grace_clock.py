"""Tracks how long grace periods have been paused because clients cannot reconnect.

A disconnected client may have to wait behind a thousand others to reconnect, so grace periods are
paused while any of the following is true:

- Many sessions are resuming. Every node sees this in the metadata shard's entries.
- Many clients are waiting at one node for a TLS handshake or a session. That node notifies its
  peers.
- This node cannot serve clients, because the metadata shard has no leader or the process was
  suspended.

New sessions alone never cause a pause, however many there are, because short-lived publishers
connect all the time. `SessionExpiry` limits the pauses for reconnect storms to
`grace_pause_ms_max` per grace period. The pause for an outage has no limit.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

from broker.core.cluster.clock import PAUSE_MS
from broker.core.cluster.cluster import Cluster

STORM_CLIENTS: Final = 20
"""Number of clients that counts as a reconnect storm.

The clients must either be waiting at the same node or have resumed their sessions within
`STORM_WINDOW_MS`.
"""
STORM_WINDOW_MS: Final = 1000
"""Detection window for a reconnect storm, and how long a node keeps reporting one to its peers."""


class GraceClock:
    """Measures the total time that grace periods have been paused."""

    def __init__(self, cluster: Cluster, waiting: Callable[[], int]) -> None:
        """Create the clock. `waiting` returns the number of clients waiting to connect here."""
        self._cluster, self._waiting = cluster, waiting
        self.paused_ms = 0  #: total pause for reconnect storms since this node started
        self.outage_ms = 0  #: total time for which this node could not serve clients
        self._ticked_ms = cluster.now_ms
        self._storm_until_ms = 0
        self._resumed_ms: deque[int] = deque(
            maxlen=STORM_CLIENTS
        )  #: times of the most recent resumes

    def record_resume(self) -> None:
        """Record that a session was resumed on any node."""
        self._resumed_ms.append(self._cluster.now_ms)

    def tick(self) -> None:
        """Add the time since the last tick to a total if grace periods are paused."""
        cluster = self._cluster
        gap_ms, self._ticked_ms = cluster.now_ms - self._ticked_ms, cluster.now_ms
        if self._waiting() >= STORM_CLIENTS:
            self._storm_until_ms = cluster.now_ms + STORM_WINDOW_MS
        cluster.crowded = cluster.now_ms < self._storm_until_ms
        if gap_ms > PAUSE_MS or not cluster.serving():
            self.outage_ms += gap_ms
        elif self._has_reconnect_storm():
            self.paused_ms += gap_ms

    def _has_reconnect_storm(self) -> bool:
        cluster, came_ms = self._cluster, self._resumed_ms
        return (
            cluster.crowded
            or (len(came_ms) == STORM_CLIENTS and cluster.now_ms - came_ms[0] < STORM_WINDOW_MS)
            or any(peer.crowded and cluster.is_reachable(peer) for peer in cluster.peers.values())
        )
