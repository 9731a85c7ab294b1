"""Measures for how long the cluster could not let a client in. Graces pause for that time.

A client that is away may be waiting behind a thousand others. So a grace does not count while

    many sessions come back     every node sees that in the entries of shard 0
    many clients wait at a node for a TLS handshake or for shard 0; the node tells the others
    this node cannot serve      it hears no leader of shard 0, or it was paused itself

New sessions alone pause nothing, however many there are: programs that publish once and end come
all the time. `Expiry` limits the pause of each grace to `grace_pause_ms_max`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from broker.cluster.clock import PAUSE_MS
from broker.cluster.cluster import Cluster

CROWD: Final = 20
"""So many clients are a crowd: if they wait at one node, or come back within `CROWD_MS`."""
CROWD_MS: Final = 1000
"""Also how long a node counts as crowded after it was, so that the other nodes hear of it."""


class GraceClock:
    """Adds up the time in which graces do not count."""

    def __init__(self, cluster: Cluster, waiting: Callable[[], int]) -> None:
        """waiting: returns how many clients wait to be let in at this node."""
        self._cluster, self._waiting = cluster, waiting
        self.paused_ms = 0  #: since this node started
        self._ticked_ms = cluster.now_ms
        self._crowded_until_ms = 0
        self._came_ms: deque[int] = deque(maxlen=CROWD)  #: when the last sessions came back

    def came_back(self) -> None:
        """Note that a session has a new link, at any node."""
        self._came_ms.append(self._cluster.now_ms)

    def tick(self) -> None:
        """Count the time since the last tick."""
        cluster = self._cluster
        gap_ms, self._ticked_ms = cluster.now_ms - self._ticked_ms, cluster.now_ms
        if self._waiting() >= CROWD:
            self._crowded_until_ms = cluster.now_ms + CROWD_MS
        cluster.crowded = cluster.now_ms < self._crowded_until_ms
        if gap_ms > PAUSE_MS or not cluster.serving() or self._has_crowd():
            self.paused_ms += gap_ms

    def _has_crowd(self) -> bool:
        cluster, came_ms = self._cluster, self._came_ms
        return (
            cluster.crowded
            or (len(came_ms) == CROWD and cluster.now_ms - came_ms[0] < CROWD_MS)
            or any(peer.crowded and cluster.is_heard(peer) for peer in cluster.peers.values())
        )
