"""Pure functions for majority and joint quorums.

An empty voter set accepts everything, so a joint configuration with no outgoing voters behaves like
a simple majority.
"""

from collections.abc import Mapping, Sequence
from enum import Enum

INDEX_MAX = (1 << 63) - 1
"""A value above every real log index, returned as the quorum index of an empty voter set."""


class VoteResult(Enum):
    """The outcome of a vote so far."""

    PENDING = "pending"
    LOST = "lost"
    WON = "won"


def majority_index(voters: Sequence[int], acked: Mapping[int, int]) -> int:
    """Return the highest index acknowledged by a majority. Absent voters count as 0."""
    count = len(voters)
    if count == 0:
        return INDEX_MAX
    get = acked.get
    return sorted([get(voter, 0) for voter in voters])[(count - 1) >> 1]


def joint_index(voters: Sequence[int], outgoing: Sequence[int], acked: Mapping[int, int]) -> int:
    """Return the highest index acknowledged by a majority of both voter sets."""
    index = majority_index(voters, acked)
    return min(index, majority_index(outgoing, acked)) if outgoing else index


def majority_vote(voters: Sequence[int], votes: Mapping[int, bool]) -> VoteResult:
    """Return the outcome of a majority vote. Voters absent from `votes` are undecided."""
    count = len(voters)
    need = (count >> 1) + 1 if count else 0
    granted = sum(votes.get(voter, False) for voter in voters)
    if granted >= need:
        return VoteResult.WON
    refused = sum(not votes.get(voter, True) for voter in voters)
    return VoteResult.LOST if count - refused < need else VoteResult.PENDING


def joint_vote(
    voters: Sequence[int], outgoing: Sequence[int], votes: Mapping[int, bool]
) -> VoteResult:
    """Return the outcome of a vote that needs a majority of both the new and the old voters."""
    results = (majority_vote(voters, votes), majority_vote(outgoing, votes))
    if VoteResult.LOST in results:
        return VoteResult.LOST
    return VoteResult.PENDING if VoteResult.PENDING in results else VoteResult.WON
