"""Handles the responses that peers send for this node's sessions.

A response from the metadata shard is held until this node has applied the corresponding entry, so
that the client's next operation sees the change.
"""

from collections import deque

from broker.core.cluster.cluster import Cluster
from broker.core.sessions.operations import Operations
from broker.core.sessions.sessions import LocalSessions
from broker.wire.peers import ConfirmRecord, RefuseRecord, ReplyRecord
from broker.wire.plans import TOPOLOGY, Place, Result, place_of


class ShardResponses:
    """Dispatches responses from remote shards and memory queues to their operations."""

    def __init__(self, cluster: Cluster, sessions: LocalSessions, operations: Operations) -> None:
        self._shard_zero = cluster.shard_zero
        self._sessions, self._operations = sessions, operations
        self._waiting: deque[tuple[int, int, Result]] = deque()  # (session, seq, answer)

    def on_confirms(self, node: str, record: ConfirmRecord) -> None:
        """Handle a peer's confirms for operations that return no value."""
        place = place_of(record.shard, node)
        for session, seqs in record.sessions:
            self._confirm_session(place, record, session, seqs)

    def on_result(self, node: str, record: ReplyRecord | RefuseRecord) -> None:
        """Handle a peer's result or rejection for one operation."""
        place = place_of(record.shard, node)
        self._dispatch(place, record.session, record.seq, record)

    def release(self) -> None:
        """Dispatch the held responses whose metadata shard entries have now been applied."""
        if self._waiting:
            waiting, self._waiting = self._waiting, deque()
            for session, seq, result in waiting:
                self._dispatch(TOPOLOGY, session, seq, result)

    def _confirm_session(
        self, place: Place, record: ConfirmRecord, session: int, seqs: list[int]
    ) -> None:
        local = self._sessions.by_session.get(session)
        if local is None:
            return
        if place == TOPOLOGY or local.missing or local.sagas or max(seqs) > local.highest_seq:
            for seq in seqs:
                self._dispatch(place, session, seq, record)
        else:
            local.confirm(seqs)

    def _dispatch(self, place: Place, session: int, seq: int, result: Result) -> None:
        if place == TOPOLOGY and result.index > self._shard_zero.applied:
            self._waiting.append((session, seq, result))
            return
        local = self._sessions.by_session.get(session)
        if local is not None:
            self._operations.on_response(local, place, result, seq)
