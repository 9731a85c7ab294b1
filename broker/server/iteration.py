"""The steps of a node's loop iteration: propose, collect writes, acknowledge and apply.

See `engine.py` for the order in which they are called.
"""

from broker.core.cluster.clock import Clock
from broker.core.cluster.cluster import Cluster
from broker.core.cluster.leadership import ShardLeadership
from broker.core.sessions.clients import Clients
from broker.core.sessions.metadata_changes import MetadataChanges
from broker.core.shard.machine import ShardMachine
from broker.core.shard.maintenance import Maintenance
from broker.core.shard.shard import Shard
from broker.server.fast_path import FollowerFastPath
from broker.server.peer_frames import PeerDispatcher
from broker.wire.peers import RaftRecord, TermStart
from raftlog.messages import (
    AppendRequest,
    Entry,
    EntryKind,
    Snapshot,
    SnapshotRequest,
    encode_message,
)
from raftlog.node import RawNode
from raftlog.ready import Ready, Role
from raftlog.storage import GroupStore
from raftlog.write import GroupWrite, Mark

AHEAD_ENTRIES = 32
"""Maximum number of log entries that a leader proposes ahead of its own background disk write."""


class IterationRunner:
    """Runs the steps of each loop iteration for all of a node's shards."""

    def __init__(
        self,
        cluster: Cluster,
        store: GroupStore,
        clients: Clients,
        peers: PeerDispatcher,
        *,
        clock: Clock,
        housekeeping: Maintenance,
        leadership: ShardLeadership,
        metadata: MetadataChanges,
        short_turns: FollowerFastPath,
    ) -> None:
        self._cluster, self._store, self._clients, self._peers = cluster, store, clients, peers
        self._clock, self._maintenance, self._leadership = clock, housekeeping, leadership
        self._metadata, self._short_turns = metadata, short_turns
        self._shards, self._counters = cluster.shards, cluster.counters
        self._disk = cluster.disk_speed
        self._services, self._questions = clients.services, clients.questions
        self._sender, self._receiver = peers.sender, peers.receiver
        self._readies: list[tuple[Shard, Ready]] = []
        self._promised = False  #: `_readies` is on disk, so its entries may be applied
        self._members_revision = cluster.members.revision  #: the node list that survives a restart
        self.is_short = False  #: this iteration has nothing to apply or to send before its write
        self.maintenance_deferred = False  #: a tick occurred during the write

    def has_work(self) -> bool:
        """Return whether another iteration has work to do. Must not be called during a write."""
        if self._maintenance.due or self._receiver.has_work() or self._questions.has_work():
            return True
        cluster = self._cluster
        if cluster.deferred or cluster.memory.waiting or cluster.leaders.resynced:
            return True
        if self.maintenance_deferred or cluster.after_write or cluster.steps:
            return True
        topology = cluster.shard_zero.applied
        for shard in self._shards.values():
            raft = shard.raft
            if not raft.quiet and raft.has_ready():
                return True
            if shard.inbox.size and shard.can_propose(topology):
                return True
        cluster.idle = True
        return False

    def begin(self, unix_ms: int, steady_ms: int = 0) -> list[GroupWrite]:
        """Start an iteration: propose the pending commands and return the data to write.

        `unix_ms` is the wall-clock time for the new entries; see `Clock.update` for `steady_ms`.
        """
        if self.maintenance_deferred or self._cluster.after_write:
            self._run_after_write()
        if readies := self._short_turns.begin():
            self._readies, self.is_short = readies, True
            self._counters.turns += 1
            return [
                write for shard, ready in readies if (write := self._append_write(shard, ready))
            ]
        unix_ms = self._prepare(unix_ms, steady_ms)
        housekeeping, writes, lazy = self._maintenance, [], []
        due = housekeeping.due
        for number, shard in self._shards.items():
            raft = shard.raft
            if shard.inbox.size or (shard.serving_term and not raft.quiet):
                self._propose(shard, unix_ms)
            news = not raft.quiet and raft.has_ready()
            if not (news or shard.receiving or number in due):
                continue  # the common case
            write, needed, ready = GroupWrite(number), False, None
            if news:
                ready = self._short_turns.take_ready(shard)
                if raft.low_priority:
                    self._cluster.partly_sent[number] = shard
                self._readies.append((shard, ready))
                self._queue_early_messages(shard, ready)
                write, needed = GroupWrite(number, ready.hard_state, ready.entries), ready.must_sync
                if ready.snapshot is not None:
                    write = self._install(shard, ready.snapshot, write)
            installs = ready is not None and ready.snapshot is not None
            if shard.receiving and (part := self._receiver.write(shard, installs=installs)):
                write, needed = write._replace(bodies=part.bodies, chunks=part.chunks), True
            elif number in due and (more := housekeeping.add_to(write)) is not None:
                write, needed = more, True
            if needed:
                writes.append(write)
            elif write.hard_state is not None:
                lazy.append(write)
        self._short_turns.resume_deferring()
        housekeeping.defer_remaining()
        self._receiver.pull()
        if self._readies:
            self._counters.turns += 1
        return writes + lazy if writes else writes

    def _prepare(self, unix_ms: int, steady_ms: int) -> int:
        """Run the work that precedes proposing, and return the timestamp for new entries."""
        unix_ms, memory = self._clock.update(unix_ms, steady_ms), self._cluster.memory
        self._questions.start_reads()
        if memory.waiting:
            self._apply_in_memory()
        if self._cluster.leaders.resynced:
            resynced = self._cluster.leaders.take_resynced()
            for repeat in self._services.resynced:
                for number in resynced:
                    repeat(number)
        if self._cluster.deferred:
            self._cluster.run_deferred()
        if memory.waiting:
            self._apply_in_memory()
        return unix_ms

    def _queue_early_messages(self, shard: Shard, ready: Ready) -> None:
        """Queue the Raft messages that may be sent before the write."""
        for message in ready.messages:
            terms: tuple[TermStart, ...] = ()
            if type(message) is SnapshotRequest:
                self._sender.record_offer(shard, message)
                terms = self._peers.forks.terms[shard.number]
            elif type(message) is AppendRequest and message.prev_term != message.term:
                terms = self._peers.forks.terms[shard.number]
            self._queue_message(shard.number, message.target, encode_message(message), terms)

    def _append_write(self, shard: Shard, ready: Ready) -> GroupWrite | None:
        """Return a shard's write for a fast path iteration, or None if no fsync is needed."""
        self._queue_early_messages(shard, ready)
        if not ready.must_sync:
            return None
        return GroupWrite(shard.number, ready.hard_state, ready.entries)

    def apply_durable(self) -> bool:
        """In shards that this node leads, apply committed entries that are already on its disk.

        Return whether any were applied. This runs first, so that responses wait neither for later
        commands to be written nor for background work, such as applying the followed shards.
        """
        applied = False
        for shard, ready in self._readies:
            if not ready.committed or shard is self._cluster.shard_zero or not shard.in_service:
                continue
            stable = shard.raft.stable
            for entry in ready.committed:
                if entry.index > stable or entry.kind != EntryKind.NORMAL:
                    break
                self._apply(shard, entry)
                applied = True
        return applied

    def wait_for_disk(self) -> None:
        """Record that a background write has started.

        Call `run_during_write` until the write finishes, and then `acknowledge_writes`. The write
        may also be one that the store started itself, without a call to `begin`.
        """
        assert not self._disk.is_writing, "a write is already in progress"
        self._disk.is_writing = True
        for _, ready in self._readies:
            self._grant_reads(ready)
            ready.read_states.clear()

    def run_during_write(self, unix_ms: int, steady_ms: int = 0) -> bool:
        """Run an iteration during a background write. Return whether more work is pending.

        This does only work that does not depend on the write being on disk. Leaders propose and
        replicate the entries for the next write.
        """
        cluster = self._cluster
        if cluster.idle and cluster.appended:
            return False  # only entries have arrived, and they must wait for the next write
        cluster.appended.clear()
        self._short_turns.flush()
        unix_ms, applied = self._prepare(unix_ms, steady_ms), False
        for shard in self._shards.values():
            raft = shard.raft
            if not (shard.in_service and _is_far_ahead(raft)):
                self._propose(shard, unix_ms)
            if raft.quiet:
                continue
            ready = raft.ready_without_write()
            if raft.low_priority:
                cluster.partly_sent[shard.number] = shard
            self._queue_early_messages(shard, ready)
            self._grant_reads(ready)
            for entry in ready.committed:
                applied = True
                if entry.index > shard.applied:
                    self._apply(shard, entry)
        self._run_after_apply()
        return applied or self._has_work_during_write()

    def _has_work_during_write(self) -> bool:
        cluster = self._cluster
        if cluster.deferred or cluster.steps or cluster.memory.waiting or cluster.leaders.resynced:
            return True
        topology = cluster.shard_zero.applied
        return self._questions.has_work() or any(
            shard.raft.has_messages()
            or (shard.inbox.size and shard.can_propose(topology) and not _is_far_ahead(shard.raft))
            for shard in self._shards.values()
        )

    def acknowledge_writes(self) -> bool:
        """Queue the Raft messages that acknowledge the writes from `begin`, which are now on disk.

        Return whether there is anything to send. This is separate from `end` because leaders wait
        for the acknowledgement, but not for a follower to apply the entries.
        """
        assert not self._promised
        self._promised, promised = True, False
        self._peers.counts.update()
        if self._disk.is_writing:
            if self._disk.is_stalled:
                self._cluster.log(
                    f"the stalled disk write on node {self._cluster.node} has completed"
                )
            self._disk.finish_background_write()
        for shard, ready in self._readies:
            for message in ready.messages_after:
                self._queue_message(shard.number, message.target, encode_message(message))
                promised = True
        return promised

    def end(self) -> None:
        """Finish an iteration: apply the committed entries and execute their effects."""
        assert self._promised
        self._promised = False
        readies, self._readies = self._readies, []
        if self.is_short:
            self.is_short = False
            self._short_turns.end(readies)
        else:
            self._end(readies)

    def _end(self, readies: list[tuple[Shard, Ready]]) -> None:
        for shard, ready in readies:
            if ready.read_states:
                self._grant_reads(ready)
            if ready.snapshot is not None:
                self._restore(shard, ready.snapshot)
            for entry in ready.committed:
                if entry.index > shard.applied:
                    self._apply(shard, entry)
            shard.raft.advance(ready)
            if ready.snapshot is not None:
                self._receiver.finish_install(shard)
        self._receiver.submit_completed()
        self._run_after_apply()

    def _grant_reads(self, ready: Ready) -> None:
        for read in ready.read_states:
            if isinstance(read.context, bytes):
                self._questions.grant(read.context, read.index)
            else:
                self._clients.reads.grant(read.context, read.index)

    def _run_after_apply(self) -> None:
        """Run the work that was waiting for entries to be applied."""
        cluster = self._cluster
        if self._members_revision != cluster.members.revision:
            # A node that lost a founder's disk ID in a restart would trust any disk with that name.
            self._members_revision = cluster.members.revision
            cluster.shard_zero.raft.persist_applied()
            self._peers.roster.sync_peers()
        elif cluster.is_replaying:
            self._peers.roster.sync_peers()
        self._clients.answers.release()
        if cluster.memory.waiting:
            self._apply_in_memory()
        self._questions.serve()
        if cluster.steps:
            cluster.steps.popleft()()
        if cluster.deferred:
            cluster.run_deferred()
        if self._clients.reads:
            self._clients.operations.read_topology()

    def _run_after_write(self) -> None:
        """Run the work that had to wait for the last disk write to finish."""
        cluster = self._cluster
        cluster.idle = False
        waited, cluster.after_write = cluster.after_write, []
        for work in waited:
            work()
        if self.maintenance_deferred:
            self.maintenance_deferred = False
            self.drop_groups()
            self._maintenance.tick(cluster.now_ms)
            self._receiver.tick()

    def drop_groups(self) -> None:
        """Remove the replicas that have moved to other nodes.

        This must run between iterations, when no work on those replicas is in progress.
        """
        assert not self._readies
        for number in sorted(self._peers.mover.given_up):
            self._cluster.log(
                f"node {self._cluster.node} is removing its replica of shard {number}"
            )
            del self._shards[number]
            for follow in self._services.follow:
                follow(number)
            self._store.drop_group(number)
        self._peers.mover.given_up.clear()

    def _propose(self, shard: Shard, unix_ms: int) -> None:
        cluster = self._cluster
        if shard.in_service:
            topology = cluster.shard_zero.applied
            if not shard.can_propose(topology):
                return
            # Admission does not protect a node that is outvoted.
            pressure = cluster.pressure
            if pressure.outvoted and not pressure.budget.take(shard.number, shard.inbox.size):
                shard.full = True
            else:
                shard.propose(unix_ms, cluster.steady_ms, topology, cluster.is_open)
        elif shard.serving_term:
            shard.leave_service()
            for follow in self._services.follow:
                follow(shard.number)
            cluster.log(f"node {cluster.node} is no longer the leader of shard {shard.number}")
        elif shard.inbox and shard.raft.role is not Role.LEADER:
            shard.inbox.clear()

    def _apply(self, shard: Shard, entry: Entry) -> None:
        raft = shard.raft
        applied = shard.apply(entry)
        self._peers.forks.record_entry(shard, entry)
        if shard is self._cluster.shard_zero:
            self._metadata.on_entry_applied(applied)
        if applied.in_service:
            self._clients.effects.execute(applied)
            self._check_timers(shard.machine)
        elif not entry.data and entry.term == raft.term and raft.role is Role.LEADER:
            self._leadership.enter_service(shard)  # this is the new leader's own no-op entry
            self._cluster.need_ticks()  # the shard's timers are now this node's
        if shard.machine.audited == entry.index:
            self._peers.auditor.start_hashing(shard)

    def _apply_in_memory(self) -> None:
        """Apply the pending commands of the in-memory queues and execute their effects."""
        cluster, memory = self._cluster, self._cluster.memory
        memory.record_time(cluster.unix_ms, cluster.steady_ms)
        while memory.waiting:
            self._clients.effects.execute(memory.apply_next(cluster.unix_ms, cluster.boot))
        self._check_timers(memory.machine)

    def _check_timers(self, machine: ShardMachine) -> None:
        """Keep a postponed tick from delaying a timer that an entry has just set."""
        until_ms = self._cluster.sleeps_until_ms
        if until_ms and (machine.wake_ms() or until_ms) < until_ms:
            self._cluster.need_ticks()

    def _install(self, shard: Shard, snapshot: Snapshot, write: GroupWrite) -> GroupWrite:
        """Return a write that replaces a replica's data with a snapshot from the shard's leader.

        The snapshot's chunks and bodies are already on disk. A snapshot at index 0 carries only the
        initial membership and has no state to restore.
        """
        index, chunks = snapshot.index, shard.storage.chunks_of(snapshot.index)
        assert chunks or not index, f"the snapshot of shard {shard.number} has no chunks"
        self._maintenance.on_snapshot_installed(shard)
        mark = Mark(index, snapshot.term, snapshot.membership, chunks if index else 0)
        return write._replace(install=mark)

    def _restore(self, shard: Shard, snapshot: Snapshot) -> None:
        """Load a shard's state from a snapshot that has been installed on disk."""
        if not snapshot.index:
            return
        shard.restore(snapshot.index)
        self._cluster.log(
            f"node {self._cluster.node} restored shard {shard.number} from a snapshot at index "
            f"{snapshot.index}"
        )
        if shard is self._cluster.shard_zero:
            self._metadata.on_snapshot_restored()

    def _queue_message(
        self, group: int, target: int, message: bytes, terms: tuple[TermStart, ...] = ()
    ) -> None:
        peer = self._cluster.peers.get(self._cluster.names.get(target, ""))
        if peer is not None and peer.raft_id == target:
            incarnation = self._shards[group].storage.incarnation
            peer.records.append(RaftRecord(group, incarnation, memoryview(message), terms))


def _is_far_ahead(raft: RawNode) -> bool:
    return raft.last_index - raft.stable >= AHEAD_ENTRIES
