"""The last operations of the sessions that a shard has lost.

A client that loses its session cannot know whether its unanswered publishes were applied. It sends
them again in a new session, and names the earlier attempts. Keeping what the shard already tracks
for retries makes that safe, at no cost for any other publish.
"""

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Iterable
from typing import Final

from broker.core.shard.sessions import AppliedOperations

SESSIONS_MAX: Final = 10_000
OPERATIONS_MAX: Final = 200_000
"""Beyond either limit, the oldest sessions are forgotten, and a resend may be a duplicate."""

EndedState = list[tuple[int, tuple[int, ...]]]


class EndedSessions:
    """The seqs that were applied, but whose confirms the clients may not have received."""

    def __init__(self, state: Iterable[tuple[int, tuple[int, ...]]] = ()) -> None:
        self._seqs = OrderedDict(state)
        self._count = sum(map(len, self._seqs.values()))

    def add(self, session: AppliedOperations) -> None:
        confirmed = [seq for seq, answer in session.done.items() if answer is None]
        if not confirmed:
            return
        self._seqs[session.id] = tuple(sorted((*self._seqs.get(session.id, ()), *confirmed)))
        self._count += len(confirmed)
        while len(self._seqs) > SESSIONS_MAX or self._count > OPERATIONS_MAX:
            self._count -= len(self._seqs.popitem(last=False)[1])

    def has_applied(self, session: int, seq: int) -> bool:
        seqs = self._seqs.get(session, ())
        at = bisect_left(seqs, seq)
        return seqs[at : at + 1] == (seq,)

    def state(self) -> EndedState:
        return list(self._seqs.items())
