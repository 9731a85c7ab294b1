"""Keeps copies of other nodes' last hour of statistics, in case those nodes stop or restart.

Statistics are recorded in rows of 10 seconds. Shortly after each row ends, this node queries all
nodes and copies their rows. A copy is reported only if the process that recorded it is no longer
reachable.

A restarted node has lost its rows and recovers them from its peers in the same way. The statistics
are lost if all nodes restart at the same time.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from broker.cluster.cluster import Cluster
from broker.wire.status import Hour

if TYPE_CHECKING:
    from broker.sessions.combined_status import NodeReport

HOURS: Final = "hours"
"""Name of the peer query for the last hour of statistics. Older versions don't respond to it."""

ROW_MS: Final = 10_000
ROWS: Final = 360
ASKED_AFTER_MS: Final = 3000
"""Delay between the end of a 10-second interval and the query for its statistics.

The delay lets nodes whose clocks lag finish the interval too.
"""
KEPT_MAX: Final = 100
"""Maximum number of processes whose statistics are kept, preferring the newest.

A node in a crash loop adds one per restart.
"""


class PeerStatistics:
    """Keeps copies of the statistics recorded by other nodes and by this node before a restart."""

    def __init__(
        self, cluster: Cluster, ask_nodes: Callable[[str, Callable[[NodeReport], None]], None]
    ) -> None:
        self._cluster, self._ask_nodes = cluster, ask_nodes
        self._copies: dict[int, Hour] = {}  #: keyed by boot ID
        self._asked = 0  #: the last row for which the nodes were queried

    def poll_nodes(self) -> None:
        """Request the statistics of all nodes if a new row is complete. Called every second."""
        row = (self._cluster.unix_ms - ASKED_AFTER_MS) // ROW_MS
        if row != self._asked:
            self._asked = row
            self._ask_nodes(HOURS, self._store_copies)

    def unreachable_copies(self) -> dict[int, Hour]:
        """Return the copied statistics of processes that are no longer reachable, by boot ID."""
        cluster = self._cluster
        telling = {peer.boot for peer in cluster.peers.values() if cluster.is_reachable(peer)}
        return {boot: hour for boot, hour in self._copies.items() if boot not in telling}

    def copies(self) -> dict[int, Hour]:
        """Return all copied statistics, keyed by the boot ID of the process that recorded them."""
        return dict(self._copies)

    def _store_copies(self, known: NodeReport) -> None:
        for hour in (*known.hours.values(), *known.ended.values()):
            copy = self._copies.get(hour.boot)
            if hour.boot != self._cluster.boot and (copy is None or copy.newest < hour.newest):
                self._copies[hour.boot] = hour
        oldest = self._cluster.unix_ms // ROW_MS - ROWS
        newest_first = sorted(self._copies.values(), key=lambda hour: hour.newest, reverse=True)
        self._copies = {
            hour.boot: hour
            for hour in newest_first[:KEPT_MAX]
            if hour.boot and hour.newest > oldest
        }
