"""ReadIndex requests that wait for the leader to confirm its leadership (thesis §6.4).

A read waits for the next round of heartbeats, and is confirmed once a quorum has replied to that
round.

Heartbeat rounds are numbered from 1 in each term. All reads in one loop iteration share a round,
and a reply to a round also confirms all earlier rounds.
"""

from collections import deque
from dataclasses import dataclass, field
from typing import NamedTuple


class PendingRead(NamedTuple):
    """A read that waits for a quorum to acknowledge heartbeat round `round`."""

    requester: int
    context: bytes | int
    commit: int
    round: int


@dataclass(slots=True)
class ReadRounds:
    """A leader's pending reads. `round` is the latest heartbeat round that was sent."""

    round: int = 0
    wanted: bool = False  #: whether a read is waiting for a new round to start
    waiting: deque[PendingRead] = field(default_factory=deque)
    #: reads received before the term's first commit, while the commit index may be stale
    postponed: list[tuple[int, bytes | int]] = field(default_factory=list)

    def count(self) -> int:
        return len(self.waiting) + len(self.postponed)

    def add(self, requester: int, context: bytes | int, index: int) -> None:
        """Queue a read at commit index `index` for the next heartbeat round."""
        self.waiting.append(PendingRead(requester, context, index, self.round + 1))
        self.wanted = True

    def postpone(self, requester: int, context: bytes | int) -> None:
        self.postponed.append((requester, context))

    def resume(self, index: int) -> None:
        """Queue the postponed reads now that an entry of this term has been committed."""
        for requester, context in self.postponed:
            self.add(requester, context, index)
        self.postponed.clear()

    def open_round(self) -> None:
        if self.wanted:
            self.round += 1
            self.wanted = False

    def confirm(self, round: int) -> list[PendingRead]:
        """Remove and return the reads confirmed by a quorum's acknowledgment of `round`."""
        done = []
        while self.waiting and self.waiting[0].round <= round:
            done.append(self.waiting.popleft())
        return done
