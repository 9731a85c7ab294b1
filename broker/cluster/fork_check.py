"""Detects a leader whose log lacks entries that this node has committed.

Raft rules that out unless a voter has lost writes unnoticed. This node may then have the only copy
of confirmed messages, so it withdraws from all shards before it stores anything from that leader.
It stays up, and its frames carry the evidence to its peers.

Entries are compared by their terms. But a snapshot has no entries, and a voter that forgot its vote
can give one term two leaders. So snapshot offers, and appends that follow an earlier term, also
list the first index and the leader of the latest terms.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from broker.cluster.cluster import Cluster
from broker.cluster.write_counts import dismiss_as_outdated
from broker.shard.shard import Shard
from broker.wire.peers import TermStart
from raftlog.messages import AppendRequest, Entry, HeartbeatRequest, SnapshotRequest
from raftlog.storage import GroupStore

TERMS_KEPT: Final = 128
"""Number of terms remembered per shard. A snapshot can hide a fork that is older."""


class ForkCheck:
    """Remembers the terms of each shard, and compares leaders' messages with the local log."""

    def __init__(self, cluster: Cluster, store: GroupStore) -> None:
        self._cluster, self._store = cluster, store
        self.terms: dict[int, tuple[TermStart, ...]] = {}  #: by shard, oldest first
        for number in range(cluster.config.shards):
            data = store.read_meta(f"terms {number}")
            self.terms[number] = (
                msgspec.msgpack.decode(data, type=tuple[TermStart, ...]) if data else ()
            )

    def record_term(self, shard: Shard, entry: Entry) -> None:
        """Record that a leader's first entry has been applied."""
        leader = shard.raft.leader if entry.term == shard.raft.term else 0
        self._remember(shard.number, [TermStart(entry.term, entry.index, leader)])

    def accepts(
        self,
        shard: Shard,
        message: AppendRequest | HeartbeatRequest | SnapshotRequest,
        terms: tuple[TermStart, ...],
    ) -> bool:
        """Return whether a leader's message is consistent with this replica, or else withdraw."""
        raft, own = shard.raft, self.terms[shard.number]
        is_known = bool(own) and (own[-1].term, own[-1].leader) == (message.term, message.sender)
        if (is_known and type(message) is AppendRequest) or message.term < raft.term:
            return True
        leader = self._cluster.names[message.sender]
        if not is_known and (self._contradicts(shard, message) or self.differs(shard, terms)):
            self.withdraw(shard, leader)
            return False
        if type(message) is HeartbeatRequest and message.commit > raft.last_index:
            dismiss_as_outdated(self._cluster, leader)
            return False
        if type(message) is SnapshotRequest:
            self._remember(shard.number, terms)
        return True

    def differs(self, shard: Shard, terms: tuple[TermStart, ...]) -> bool:
        """Return whether another replica's terms contradict the entries committed here."""
        own = {each.term: each.leader for each in self.terms[shard.number]} if terms else {}
        return any(
            shard.raft.contradicts(each.index, each.term)
            or (each.leader and own.get(each.term, 0) not in (0, each.leader))
            for each in terms
        )

    def withdraw(self, shard: Shard, leader: str) -> None:
        """Stop taking part in the cluster, and report the fork."""
        self._cluster.head.fork = (
            f"{self._cluster.node} has confirmed data in shard {shard.number} that the leader, "
            f"{leader}, lacks, probably because a node was started from an old copy of its disk"
        )

    def _contradicts(
        self, shard: Shard, message: AppendRequest | HeartbeatRequest | SnapshotRequest
    ) -> bool:
        raft, own = shard.raft, self.terms[shard.number]
        if own and own[-1].term == message.term and own[-1].leader not in (0, message.sender):
            return True
        if isinstance(message, SnapshotRequest):
            return raft.contradicts(message.snapshot.index, message.snapshot.term)
        if isinstance(message, HeartbeatRequest):
            return False
        commit = raft.commit
        return raft.contradicts(message.prev_index, message.prev_term) or any(
            raft.contradicts(each.index, each.term)
            for each in message.entries
            if each.index <= commit
        )

    def _remember(self, number: int, terms: Iterable[TermStart]) -> None:
        by_term = {each.term: each for each in (*terms, *self.terms[number])}
        kept = tuple(by_term[term] for term in sorted(by_term)[-TERMS_KEPT:])
        if kept != self.terms[number]:
            self.terms[number] = kept
            self._store.write_meta_later(f"terms {number}", msgspec.msgpack.encode(kept))
