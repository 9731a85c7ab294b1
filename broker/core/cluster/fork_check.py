"""Detects a leader whose log lacks entries that this node has committed.

Raft rules that out unless a voter has lost writes unnoticed. This node may then have the only copy
of confirmed messages, so it withdraws from all shards before it stores anything from that leader.
It stays up, and its frames carry the evidence to its peers.

Entries are compared by their terms. But a snapshot has no entries, and a voter that forgot its vote
can let a term begin twice. So snapshot offers, and appends that follow an earlier term, also list
where and with which data the latest terms began.
"""

from collections.abc import Iterable
from typing import Final
from zlib import crc32

import msgspec

from broker.core.cluster.cluster import Cluster
from broker.core.cluster.write_counts import dismiss_as_outdated
from broker.core.shard.shard import Shard
from broker.wire.commands import Audit
from broker.wire.peers import TermStart
from raftlog.messages import AppendReply, AppendRequest, Entry, HeartbeatRequest, SnapshotRequest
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

    def record_entry(self, shard: Shard, entry: Entry) -> None:
        """Record an applied entry if it is one of the first two of its term."""
        own = self.terms[shard.number]
        if not entry.data:
            self._remember(shard.number, [TermStart(entry.term, entry.index)])
        elif own and own[-1].index + 1 == entry.index:
            self._remember(shard.number, [TermStart(entry.term, own[-1].index, crc32(entry.data))])

    def accepts_reply(self, shard: Shard, reply: AppendReply) -> bool:
        """Return False if a follower acknowledges entries that this leader never wrote."""
        if reply.index <= shard.raft.last_index or not shard.raft.leads_in(reply.term):
            return True
        if shard.in_service and not self.terms[shard.number][-1].checksum:
            shard.submit(Audit())  # any entry gives the follower a checksum to compare
        return False

    def accepts(
        self,
        shard: Shard,
        message: AppendRequest | HeartbeatRequest | SnapshotRequest,
        terms: tuple[TermStart, ...],
    ) -> bool:
        """Return whether a leader's message is consistent with this replica, or else withdraw."""
        raft, own = shard.raft, self.terms[shard.number]
        is_known = not terms and bool(own) and own[-1].term == message.term
        if (is_known and type(message) is AppendRequest) or message.term < raft.term:
            return True
        leader = self._cluster.names[message.sender]
        if not is_known and (self._contradicts(shard, message) or self.differs(shard, terms)):
            self.withdraw(shard, leader)
            return False
        if type(message) is HeartbeatRequest and message.commit > raft.last_index:
            peer = self._cluster.peers.get(leader)
            if peer is not None and peer.is_expected:  # otherwise it may lead a cloned cluster
                dismiss_as_outdated(self._cluster, leader)
            return False
        if type(message) is SnapshotRequest:
            self._remember(shard.number, terms)
        return True

    def differs(self, shard: Shard, terms: tuple[TermStart, ...]) -> bool:
        """Return whether another replica's terms contradict the entries committed here."""
        own = {each.term: each.checksum for each in self.terms[shard.number]} if terms else {}
        return any(
            shard.raft.contradicts(each.index, each.term)
            or (each.checksum and own.get(each.term, 0) not in (0, each.checksum))
            for each in terms
        )

    def compare_aside(self, shard: Shard, leader: str, terms: tuple[TermStart, ...]) -> None:
        """Update `Pressure.unforked` from the terms that a leader has announced, or withdraw."""
        own = self.terms[shard.number]
        self._cluster.pressure.unforked.discard(shard.number)
        if self.differs(shard, terms):
            self.withdraw(shard, leader)
        elif not shard.raft.commit or (own and terms[0].term <= own[-1].term <= terms[-1].term):
            self._cluster.pressure.unforked.add(shard.number)

    def withdraw(self, shard: Shard, leader: str) -> None:
        """Stop taking part in the cluster, and report the fork."""
        self._cluster.head.fork = (
            f"{self._cluster.node} has confirmed data in shard {shard.number} that the leader, "
            f"{leader}, lacks, probably because a node was started from an old copy of its disk"
        )

    def _contradicts(
        self, shard: Shard, message: AppendRequest | HeartbeatRequest | SnapshotRequest
    ) -> bool:
        raft = shard.raft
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
        by_term = {each.term: each for each in self.terms[number]}
        by_term |= {each.term: each for each in terms if each.checksum or each.term not in by_term}
        kept = tuple(by_term[term] for term in sorted(by_term)[-TERMS_KEPT:])
        if kept != self.terms[number]:
            self.terms[number] = kept
            self._store.write_meta_later(f"terms {number}", msgspec.msgpack.encode(kept))
