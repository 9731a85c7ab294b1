"""Consistency audit: periodically compares a shard's replicas and stops a node that diverged.

1. Every `audit_ms`, the leader appends an `Audit` entry to the log, unless nothing has been applied
   since the last one.
2. Each replica applies the entry, hashes its state and sends the hash to the other replicas.
3. Each replica compares the hashes. If a majority agrees on a hash that differs from its own, it
   raises `StateDiffers`. Any other mismatch is only logged and counted.

A replica with incorrect state is worse than one that is down. A node stops only if a majority of
the voters agrees on a different state, so an audit can never cost a group its quorum.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field

from broker.core.cluster.cluster import Cluster
from broker.core.cluster.peers import RemoteNode
from broker.core.shard.machine import HASH_FORMAT, new_hasher
from broker.core.shard.shard import Shard
from broker.errors import StateDiffers
from broker.wire.commands import Audit
from broker.wire.peers import StateHash
from raftlog.messages import Membership
from raftlog.quorum import VoteResult, joint_vote

AUDITS_KEPT = 4
"""Number of recent audits whose hashes are kept per shard, so that slow replicas are compared."""

MS_PER_MIB = 5_000
"""Minimum interval between audits for each MiB of a shard's state.

Capturing the state blocks the shard, so large shards are audited less often.
"""

HASHED_BYTES_MAX = 1 << 20
"""Maximum amount of state hashed per tick."""


@dataclass(slots=True)
class _Audits:
    """The audit state of one shard."""

    due_ms: int  #: earliest time for the leader to propose the next audit
    since: int  #: audits up to this index predate the restart and are skipped
    last: int = 0  #: log index of the last audit
    hashes: dict[int, dict[int, bytes]] = field(default_factory=dict)
    """Recent audits: log index -> Raft ID -> state hash."""
    told: int = 0  #: last log index for which a mismatch was logged


class Auditor:
    """Runs the consistency audits for all of this node's shards."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._audits: dict[int, _Audits] = {}
        self._hashing: dict[int, Iterator[bool]] = {}  #: shard -> remaining hashing steps
        for shard in cluster.shards.values():
            self._audits_of(shard)

    def propose(self) -> None:
        """Propose the audits that are due in the shards this node leads. Called on every tick.

        State is captured atomically and hashed over several ticks. Shards are audited at staggered
        times, and large shards less often. Raise `StateDiffers` if this node has diverged.
        """
        if self._hashing:
            self._continue(next(iter(self._hashing)))
        every_ms, now_ms = self._cluster.config.audit_ms, self._cluster.now_ms
        if not every_ms:
            return
        for shard in self._cluster.shards.values():
            audits = self._audits_of(shard)
            if now_ms >= audits.due_ms and shard.in_service:
                audits.due_ms = now_ms + every_ms
                if shard.applied > max(audits.last, shard.machine.audited):
                    shard.submit(Audit())

    def start_hashing(self, shard: Shard) -> None:
        """Start hashing a shard's state after the shard has applied an `Audit` entry.

        Raise `StateDiffers` if the hash shows that this node has diverged.
        """
        audits = self._audits_of(shard)
        audits.last = index = shard.applied
        if index <= audits.since:
            return
        pieces = shard.machine.snapshot_pieces(for_hash=True)
        self._hashing[shard.number] = self._hash(shard, index, pieces)
        self._continue(shard.number)

    def _continue(self, number: int) -> None:
        if not next(self._hashing[number], False):
            del self._hashing[number]

    def _hash(self, shard: Shard, index: int, pieces: Iterator[memoryview]) -> Iterator[bool]:
        cluster, hasher, size, pause_at = self._cluster, new_hasher(), 0, HASHED_BYTES_MAX
        for piece in pieces:
            if size >= pause_at:
                pause_at += HASHED_BYTES_MAX
                yield True
            hasher.update(piece)
            size += len(piece)
        if cluster.shards.get(shard.number) is not shard:
            return
        audits = self._audits_of(shard)
        audits.due_ms = max(audits.due_ms, cluster.now_ms + (MS_PER_MIB * size >> 20))
        own = hasher.digest()
        cluster.counters.audits += 1
        record = StateHash(shard.number, shard.storage.incarnation, index, HASH_FORMAT, own)
        for member in _members(shard.raft.membership):
            peer = cluster.peers.get(cluster.names.get(member, ""))
            if peer is not None:
                peer.records.append(record)
        if any(other != own for other in audits.hashes.get(index, {}).values()):
            yield True  # the peers need this hash to report why the node has stopped
        self._compare(shard, audits, index, shard.raft.id, own)

    def handle_state_hash(self, peer: RemoteNode, record: StateHash) -> None:
        """Compare another replica's state hash with the local one. May raise `StateDiffers`."""
        shard = self._cluster.shards.get(record.group)
        if shard is None or record.format != HASH_FORMAT:
            return
        if record.incarnation != shard.storage.incarnation:
            self._cluster.counters.other_incarnation += 1
            return
        self._compare(shard, self._audits_of(shard), record.index, peer.raft_id, record.hash)

    def _audits_of(self, shard: Shard) -> _Audits:
        audits = self._audits.get(shard.number)
        if audits is None:
            config = self._cluster.config
            wait_ms = config.audit_ms * (shard.number + 1) // config.shards
            audits = _Audits(self._cluster.now_ms + wait_ms, since=shard.raft.last_index)
            self._audits[shard.number] = audits
        return audits

    def _compare(self, shard: Shard, audits: _Audits, index: int, member: int, hash: bytes) -> None:
        hashes = audits.hashes.setdefault(index, {})
        hashes[member] = hash
        while len(audits.hashes) > AUDITS_KEPT:
            del audits.hashes[min(audits.hashes)]
        own = hashes.get(shard.raft.id)
        if own is None:
            return
        news = [hash] if member != shard.raft.id else [*hashes.values()][:-1]
        self._cluster.counters.audits_equal += news.count(own)
        if any(other != own for other in hashes.values()):
            self._handle_mismatch(shard, audits, index, own)
        elif index > audits.told and hashes.keys() >= set(_members(shard.raft.membership)):
            self._cluster.counters.diverged_shards.pop(shard.number, None)

    def _handle_mismatch(self, shard: Shard, audits: _Audits, index: int, own: bytes) -> None:
        cluster, hashes = self._cluster, audits.hashes.get(index, {})
        names = {member: cluster.names.get(member, str(member)) for member in hashes}
        names[shard.raft.id] = cluster.node
        seen = ", ".join(sorted(f"{names[id]} {hash.hex()[:8]}" for id, hash in hashes.items()))
        membership = shard.raft.membership
        for other in {hash: None for hash in hashes.values() if hash != own}:
            votes = {id: True for id, hash in hashes.items() if hash == other}
            if joint_vote(membership.voters, membership.outgoing, votes) is VoteResult.WON:
                raise StateDiffers(cluster.node, shard.number, index, seen)
        if audits.told < index:
            audits.told = index
            cluster.counters.audits_different += 1
            diverged = cluster.counters.diverged_shards
            diverged[shard.number] = diverged.get(shard.number, 0) + 1
            cluster.log(
                f"the replicas of shard {shard.number} differ after entry {index} ({seen}). If a "
                "majority of the replicas agree, the diverged node will stop automatically. "
                "Otherwise, all nodes will keep running, and an operator must compare the replicas"
            )


def _members(membership: Membership) -> tuple[int, ...]:
    everybody = (
        *membership.voters,
        *membership.outgoing,
        *membership.learners,
        *membership.learners_next,
    )
    return tuple(dict.fromkeys(everybody))
