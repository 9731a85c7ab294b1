"""Batched replication to the followers that are not needed for a quorum.

An append with ten entries costs a follower about as much as an append with one, so batching saves
work. The leader first replicates to all followers. Once a quorum has acknowledged, it defers
appends to the remaining followers. Because the fastest followers keep priority, a slow or distant
follower does not delay commits.

`restart_ranking` repeats this selection on each flush, every few heartbeats, and when a member
becomes unreachable.
"""

from collections.abc import Collection
from dataclasses import dataclass, field


@dataclass(slots=True)
class LowPriorityFollowers:
    """Tracks the followers whose appends are deferred.

    `members` is empty until the fastest followers have been identified.
    """

    members: frozenset[int] = frozenset()
    has_deferred_entries: bool = False  #: whether deferred entries are waiting for a flush
    _mark: int = 0  #: the first followers to acknowledge this index keep priority; 0 once they have
    _fastest: set[int] = field(default_factory=set)

    def restart_ranking(self, mark: int, quick: Collection[int] = ()) -> None:
        """Select the fastest followers again, and defer no appends in the meantime.

        The selection ends when a quorum has acknowledged the index `mark`. `quick` lists the
        followers that have already done so.
        """
        self.members, self.has_deferred_entries = frozenset(), False
        self._mark, self._fastest = mark, set(quick)

    def record_ack(self, member: int, index: int, voters: Collection[int], leader: int) -> None:
        """Record that a member acknowledged `index`, to identify the fastest followers.

        Once these form a quorum with the leader, the other followers become low priority. `voters`
        includes the leader. If it is empty, no follower is deferred.
        """
        if not self._mark or index < self._mark or member not in voters:
            return
        self._fastest.add(member)
        if len(self._fastest) >= len(voters) // 2:
            self.members = frozenset(voters) - self._fastest - {leader}
            self._mark = 0
