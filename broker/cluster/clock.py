"""The clocks of a node: time of day, time without pauses, and ticks that make time pass in shards.

The time of entries never goes back. So a single entry with a time far ahead would make everything
due at once, and nothing could undo that. Therefore a node does not trust its clock if a majority of
the nodes contradicts the clock:

    own clock    ... 12:00:01                       16:00:02  <- jumped
    others say       12:00:01   12:00:00            12:00:02   12:00:01
    this node goes by     12:00:01                        12:00:02, and says so in its log

A node remembers the time that each other node last reported. It adds the time since then by a clock
that nobody can set.

In a machine, time passes only with its entries. If something is due and no entry comes, the leader
of the shard proposes a `Tick`, one at a time. It looks at each of the node's ticks, and once in
between if something falls due then: a rate of 10 a second would lose 5 % by waiting for the next.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from broker.cluster.cluster import Cluster
from broker.shard.machine import ShardMachine
from broker.shard.shard import Shard
from broker.structures.due_times import NEVER
from broker.wire.commands import Tick


@dataclass(frozen=True, slots=True)
class _Proposed:
    """A `Tick` under way: the leader's term, and the end of its log before the `Tick`."""

    term: int
    index: int


class TimeEntries:
    """Proposes a `Tick` if something is due in a shard that this node leads, or in memory."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._proposed: dict[int, _Proposed] = {}
        self.next_ms = NEVER  #: when the next thing will be due that was not at the last look

    def tick(self) -> None:
        """Propose a `Tick` for each shard in which something is due."""
        self.next_ms = NEVER
        for number, shard in self._cluster.shards.items():
            if not shard.in_service:
                self._proposed.pop(number, None)
            elif self._is_due(shard.machine) and not self._is_on_its_way(shard):
                self._proposed[number] = _Proposed(shard.raft.term, shard.raft.last_index)
                shard.submit(Tick())
        if self._is_due(self._cluster.memory.machine):
            self._cluster.memory.submit(Tick())

    def _is_due(self, machine: ShardMachine) -> bool:
        # An earlier leader's clock may have been ahead. So the machine's own time counts too.
        due = machine.due_ms()
        if due is not None and due <= max(self._cluster.unix_ms, machine.now_ms):
            return True
        self.next_ms = min(self.next_ms, due or NEVER)
        return False

    def _is_on_its_way(self, shard: Shard) -> bool:
        """Return whether the last `Tick` may still wait: no later entry was applied."""
        proposed = self._proposed.get(shard.number)
        if proposed is None or proposed.term != shard.raft.term:
            return False
        return shard.applied <= proposed.index


AHEAD_MAX_MS = 60_000
"""A node trusts its clock up to this far ahead of a majority."""


PAUSE_MS: Final = 500
"""A longer gap between two ticks means that the node was paused."""


class AwakeClock:
    """Measures time without this node's pauses.

    During a pause no client could have renewed a lease here, so leases must not run out by it.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._ticked_ms = cluster.now_ms
        self.awake_ms = 0  #: time since the start, without pauses

    def tick(self) -> None:
        """Count the time since the last tick."""
        cluster = self._cluster
        gap, self._ticked_ms = cluster.now_ms - self._ticked_ms, cluster.now_ms
        if cluster.disk_speed.writing_ms > PAUSE_MS:
            return  # renewals may wait for this write
        # If every gap is long, the node is slow and not paused. Then time must still pass, slowly.
        self.awake_ms += gap if gap <= PAUSE_MS else min(gap, cluster.config.tick_ms)


class Clock:
    """Compares this node's time of day with that of its peers."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._is_doubted = False

    def look(self, unix_ms: int) -> int:
        """Note what this node's clock says, and return the time to use."""
        cluster = self._cluster
        cluster.clock_ms, cluster.unix_ms = unix_ms, self.judge(unix_ms)
        if cluster.clocks_told:
            for peer in cluster.clocks_told:
                peer.clocks_ahead_ms.append(peer.clock_ms - unix_ms)
            cluster.clocks_told.clear()
        return cluster.unix_ms

    def judge(self, unix_ms: int) -> int:
        """Return the time to use if this node's clock says `unix_ms`."""
        latest = unix_ms - AHEAD_MAX_MS
        cluster = self._cluster
        now_ms, doubts, most = cluster.now_ms, 0, 0
        for peer in cluster.peers.values():
            told, told_ms = peer.clock_ms, peer.clock_told_ms
            if told and (said := told + now_ms - told_ms) < latest and cluster.is_heard(peer):
                doubts += 1
                most = max(most, said)
        if doubts and doubts > len(cluster.listed()) // 2:
            self._doubt(unix_ms - most)
            return most
        if self._is_doubted:
            self._is_doubted = False
            cluster.log(
                f"this node uses its own clock again, although {doubts} other nodes report that "
                f"it is {(unix_ms - most) // 1000} s ahead, because too few nodes are connected "
                "to be sure. Correct the clock"
                if doubts
                else "the clock of this node agrees with the other nodes again"
            )
        return unix_ms

    def _doubt(self, ahead_ms: int) -> None:
        if not self._is_doubted:
            self._is_doubted = True
            self._cluster.log(
                f"the clock of this node is {ahead_ms // 1000} s ahead of most other nodes, so "
                "this node does not use it until they agree. Correct it, and synchronize the "
                "clocks of all nodes with NTP"
            )
