"""Compares the states of a shard's replicas now and then, and stops a node whose state is wrong.

    leader, every `audit_ms` if something was applied      Audit -> the log
    each replica, after applying the Audit                 state hash -> the other replicas
    each replica, when it has their hashes                 all are equal: all is well
                                                           most voters differ from it: StateDiffers
                                                           no majority: logged and counted

A replica that continues with a wrong state is worse than one that is down. A node stops only if a
majority of the voters agrees on another state. So no comparison can cost a group its quorum.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from broker.cluster.cluster import Cluster
from broker.cluster.peers import RemoteNode
from broker.errors import StateDiffers
from broker.shard.machine import HASH_FORMAT, new_hasher
from broker.shard.shard import Shard
from broker.wire.commands import Audit
from broker.wire.peers import StateHash
from raftlog.messages import Membership
from raftlog.quorum import VoteResult, joint_vote

AUDITS_KEPT = 4
"""Audits remembered for each shard, because replicas reach an entry at different times."""

MS_PER_MIB = 5_000
"""Time between a shard's audits, per MiB of its state: all its messages wait for its capture."""

HASHED_BYTES_MAX = 2 << 20
"""Of a state, in one tick."""


@dataclass(slots=True)
class _Audits:
    """The audits of one shard."""

    due_ms: int  #: when the shard's leader may propose the next audit
    since: int  #: audits up to this entry belong to an earlier start and are not compared
    last: int = 0  #: entry of the last audit
    hashes: dict[int, dict[int, bytes]] = field(default_factory=dict)
    """For the newest audited entries: Raft id -> hash."""
    told: int = 0  #: last entry for which a difference was logged


class Auditor:
    """Runs the audits of all shards of this node."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._audits: dict[int, _Audits] = {}
        self._hashing: dict[int, Iterator[bool]] = {}  #: by shard: the remaining steps
        for shard in cluster.shards.values():
            self._of(shard)

    def propose(self) -> None:
        """Propose an audit for each shard that this node leads, if one is due. Called at each tick.

        The state is captured at once and hashed over several ticks. The shards are audited at
        different times, and a large shard less often. Raise `StateDiffers`.
        """
        if self._hashing:
            self._continue(next(iter(self._hashing)))
        every_ms, now_ms = self._cluster.config.audit_ms, self._cluster.now_ms
        if not every_ms:
            return
        for shard in self._cluster.shards.values():
            audits = self._of(shard)
            if now_ms >= audits.due_ms and shard.in_service:
                audits.due_ms = now_ms + every_ms
                if shard.applied > max(audits.last, shard.machine.audited):
                    shard.submit(Audit())

    def applied(self, shard: Shard) -> None:
        """Hash the state, because the machine has just applied an `Audit`. Raise `StateDiffers`."""
        audits = self._of(shard)
        audits.last = index = shard.applied
        if index <= audits.since:
            return
        self._hashing[shard.number] = self._hash(shard, index, shard.machine.snapshot_pieces())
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
        audits = self._of(shard)
        audits.due_ms = max(audits.due_ms, cluster.now_ms + (MS_PER_MIB * size >> 20))
        own = hasher.digest()
        cluster.counters.audits += 1
        record = StateHash(shard.number, shard.storage.incarnation, index, HASH_FORMAT, own)
        for member in _members(shard.raft.membership):
            peer = cluster.peers.get(cluster.names.get(member, ""))
            if peer is not None:
                peer.records.append(record)
        self._compare(shard, audits, index, shard.raft.id, own)

    def told(self, peer: RemoteNode, record: StateHash) -> None:
        """Take the hash of another replica. Raise `StateDiffers`."""
        shard = self._cluster.shards.get(record.group)
        if shard is None or record.format != HASH_FORMAT:
            return
        if record.incarnation != shard.storage.incarnation:
            self._cluster.counters.other_incarnation += 1
            return
        self._compare(shard, self._of(shard), record.index, peer.raft_id, record.hash)

    def _of(self, shard: Shard) -> _Audits:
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
            self._differ(shard, audits, index, own)

    def _differ(self, shard: Shard, audits: _Audits, index: int, own: bytes) -> None:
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
            cluster.log(
                f"the replicas of shard {shard.number} differ after entry {index} ({seen}). If a "
                "majority agrees, the node that differs stops by itself. If not, all nodes "
                "continue, and an operator must compare them"
            )


def _members(membership: Membership) -> tuple[int, ...]:
    everybody = (
        *membership.voters,
        *membership.outgoing,
        *membership.learners,
        *membership.learners_next,
    )
    return tuple(dict.fromkeys(everybody))
