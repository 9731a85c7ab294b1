"""The leader's replication progress and flow control for each follower.

                 AppendReply                        the window may fill
      +-> PROBE ------------------------> REPLICATE ----------------+
      |     | ^        reject, unreachable    |                     | AppendReply
      |     | +-------------------------------+<--------------------+
      |     | next entry is compacted         |
      |     v                                 |
      +- SNAPSHOT <---------------------------+
         reported, timed out, or acknowledged

In PROBE, the leader sends one append per heartbeat to find where the logs match. In REPLICATE, it
optimistically pipelines appends up to the in-flight window. In SNAPSHOT, it sends only heartbeats.
"""

from collections import deque
from dataclasses import dataclass, field
from enum import StrEnum


class ProgressState(StrEnum):
    """The mode in which the leader replicates to a follower."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


@dataclass(slots=True)
class Inflights:
    """The window of unacknowledged appends, with the last index and size of each."""

    messages_max: int
    bytes_max: int
    bytes: int = 0
    sent: deque[tuple[int, int]] = field(default_factory=deque)

    def full(self) -> bool:
        return bool(self.sent) and (
            len(self.sent) >= self.messages_max or self.bytes >= self.bytes_max
        )

    def add(self, last_index: int, size: int) -> None:
        assert not self.full()
        assert not self.sent or self.sent[-1][0] < last_index
        self.sent.append((last_index, size))
        self.bytes += size

    def free_to(self, index: int) -> None:
        """Release the appends that end at or before the acknowledged `index`."""
        sent = self.sent
        while sent and sent[0][0] <= index:
            self.bytes -= sent.popleft()[1]

    def clear(self) -> None:
        self.sent.clear()
        self.bytes = 0


@dataclass(slots=True)
class Progress:
    """The leader's view of one follower. Invariant: match < next."""

    inflights: Inflights
    next: int  #: index of the next entry to send
    match: int = 0  #: highest index known to be durably replicated on the follower
    state: ProgressState = ProgressState.PROBE
    pending_snapshot: int = 0  #: in SNAPSHOT: index of the snapshot in flight
    snapshot_ticks: int = 0  #: in SNAPSHOT: ticks since progress was last reported
    probe_sent: bool = False  #: in PROBE: paused until an append or heartbeat reply
    recent_active: bool = False  #: responded since the last quorum check
    silent_periods: int = 0  #: consecutive quorum checks without a response
    wants_empty: bool = False  #: send the next append even if it has no entries
    sent_commit: int = 0  #: last commit index sent
    read_round: int = 0  #: last read round that the follower acknowledged

    def become_probe(self) -> None:
        """Switch to PROBE, resuming after the match index or a pending snapshot's index.

        If there is a pending snapshot, the higher of the two indices is used.
        """
        after = max(self.match, self.pending_snapshot)
        self._become(ProgressState.PROBE)
        self.next = after + 1

    def become_replicate(self) -> None:
        self._become(ProgressState.REPLICATE)
        self.next = self.match + 1

    def become_snapshot(self, index: int) -> None:
        self._become(ProgressState.SNAPSHOT)
        self.pending_snapshot = index

    def _become(self, state: ProgressState) -> None:
        self.state = state
        self.pending_snapshot = self.snapshot_ticks = 0
        self.probe_sent = False
        self.sent_commit = 0
        self.inflights.clear()

    def is_paused(self) -> bool:
        """Return whether flow control currently blocks sending entries."""
        if self.state is ProgressState.REPLICATE:
            return self.inflights.full()
        return self.state is ProgressState.SNAPSHOT or self.probe_sent

    def record_sent(self, last_index: int, size: int) -> None:
        """Record that an append of `size` bytes, ending at `last_index`, was sent."""
        if self.state is ProgressState.REPLICATE:
            self.next = last_index + 1
            self.inflights.add(last_index, size)

    def record_ack(self, index: int) -> bool:
        """Advance the match index to `index`. Return False if the acknowledgment is stale."""
        if index <= self.match:
            return False
        self.match = index
        if self.next <= index:
            self.next = index + 1
        return True

    def record_rejection(self, index: int, agree_at_most: int) -> bool:
        """Back off after a rejected append at `index`. Return False if the rejection is stale.

        `agree_at_most` is the highest index at which the logs can match, judging by their terms.
        """
        if self.state is ProgressState.SNAPSHOT or index <= self.match:
            return False
        if self.state is ProgressState.REPLICATE:
            # An append was lost, so resend everything after the match index.
            self.become_probe()
            return True
        if index != self.next - 1:
            return False
        self.next = max(min(index, agree_at_most + 1), self.match + 1)
        self.probe_sent = False
        return True
