"""`RawNode`, the sans-I/O interface to a Raft node: it takes events and returns a `Ready`.

node.tick(); node.step(message); node.propose(data); ...
while node.has_ready():
    ready = node.ready()
    ...                       # send, write, send, apply
    node.advance(ready)

See `ready.Ready` for the steps that the driver must perform.
"""

from itertools import takewhile
from typing import Final

from raftlog.config import Config
from raftlog.errors import (
    ChangeInvalid,
    Compacted,
    ConfigError,
    DropReason,
    ProposalDropped,
    ReadRefused,
)
from raftlog.leader import Leader
from raftlog.membership import Change
from raftlog.messages import NO_NODE, Entry, EntryKind, HardState, Membership, Message, Snapshot
from raftlog.progress import Progress, ProgressState
from raftlog.raft import Raft
from raftlog.ready import ProgressStatus, ReadState, Ready, Role, SoftState, Status
from raftlog.storage import Storage

LIVENESS_SIGNALS_MAX: Final = 4
"""Maximum number of consecutive liveness signals that a follower accepts as heartbeats.

See `RawNode.on_liveness_signal`. An idle leader sends a real heartbeat after every two signals.
"""

__all__ = [
    "ChangeInvalid",
    "Config",
    "ConfigError",
    "DropReason",
    "ProposalDropped",
    "RawNode",
    "ReadRefused",
    "ReadState",
    "Ready",
    "Role",
    "SoftState",
    "Status",
]


class RawNode:
    """A member of one Raft group. Not thread-safe.

    The node also accepts events between `ready()` and `advance()`. Their results appear in the next
    Ready, or in the result of `ready_without_write`.
    """

    __slots__ = (
        "_applies_later",
        "_commit",
        "_commit_to_persist",
        "_durable",
        "_emitted",
        "_last_change",
        "_leader",
        "_outstanding",
        "_raft",
        "_role",
        "_term",
        "_vote",
        "id",
        "quiet",
    )

    def __init__(self, config: Config, storage: Storage) -> None:
        """Start or restart a node from the contents of `storage`."""
        raft = self._raft = Raft(config, storage)
        self.id = config.id
        hard_state, _ = storage.initial_state()
        self._durable = self._emitted = hard_state
        # The hard and soft state of the last Ready, kept as separate fields so that `has_ready`
        # stays cheap.
        self._term, self._vote, self._commit = hard_state.term, hard_state.vote, raft.log.committed
        self._commit_to_persist = 0  #: see `persist_applied`
        self._leader, self._role = raft.leader, raft.role
        self._outstanding: Ready | None = None
        self._applies_later = False  #: committed entries are deferred until `flush`
        self._last_change = 0  #: index of the last membership change received since startup
        #: True if no event has occurred since `has_ready` returned False. An application with many
        #: groups uses this to avoid polling each group in every loop iteration. While it is True,
        #: the term and role equal those of the last Ready.
        self.quiet = False

    # --- state ---------------------------------------------------------------------------

    @property
    def term(self) -> int:
        return self._raft.term

    @property
    def leader(self) -> int:
        """ID of the current leader, or 0 if unknown."""
        return self._raft.leader

    @property
    def role(self) -> Role:
        return self._raft.role

    @property
    def handed_over(self) -> bool:
        """Whether this node's last campaign was triggered by a leadership transfer."""
        return self._raft.handed_over

    @property
    def has_heard_leader(self) -> bool:
        """Whether this node is a follower and has heard from its leader since the last tick."""
        raft = self._raft
        return not raft.election_elapsed and raft.leader not in (NO_NODE, self.id)

    @property
    def has_pending_change(self) -> bool:
        """Whether a membership change has arrived and has not been applied.

        Apply it without delay, because the node cannot take over the leadership before that.
        """
        return self._last_change > self._raft.log.applied

    def leads_in(self, term: int) -> bool:
        """Return whether this node is currently the leader in `term`."""
        raft = self._raft
        return raft.term == term and raft.role is Role.LEADER

    @property
    def commit(self) -> int:
        return self._raft.log.committed

    @property
    def applied(self) -> int:
        return self._raft.log.applied

    @property
    def stable(self) -> int:
        """Index of the last entry that is durable on this node."""
        return self._raft.log.stable

    @property
    def durable_commit(self) -> int:
        """Index of the last committed entry that is durable, or 0 while a snapshot is pending."""
        log = self._raft.log
        return min(log.committed, log.stable) if log.snapshot is None else 0

    @property
    def is_term_durable(self) -> bool:
        """Whether the current term has been persisted. No vote is sent before that."""
        return self._raft.durable_term == self._raft.term

    @property
    def last_index(self) -> int:
        return self._raft.log.last

    @property
    def uncommitted_bytes(self) -> int:
        """Total size of the leader's uncommitted entries, or 0 on other nodes."""
        leading = self._raft.leading
        return leading.uncommitted.bytes if leading is not None else 0

    @property
    def unstable_bytes(self) -> int:
        """Total size of the entries that are not yet durable on this node."""
        return sum(self._unstable_sizes())

    def _unstable_sizes(self) -> list[int]:
        return [len(entry.data) for entry in self._raft.log.unstable()]

    @property
    def membership(self) -> Membership:
        return self._raft.membership

    def contradicts(self, index: int, term: int) -> bool:
        """Return whether a log with this entry cannot contain all entries committed here."""
        log = self._raft.log
        if index > log.committed:
            return term < log.term(log.committed)
        try:
            return term != log.term(index)
        except Compacted:
            return term > log.term(log.first_index() - 1)

    def compactable_to(self) -> int:
        """Return the highest index that can be compacted without forcing a snapshot transfer.

        A leader retains the entries that active members still need; see `Leader.compactable_to`.
        """
        leading = self._raft.leading
        return leading.compactable_to() if leading is not None else self._raft.log.applied

    def status(self) -> Status:
        """Return the node's full status for monitoring. Too slow for the hot path."""
        raft, leading = self._raft, self._raft.leading
        log = raft.log
        return Status(
            id=raft.id,
            term=raft.term,
            vote=raft.vote,
            leader=raft.leader,
            role=raft.role,
            first_index=log.first_index(),
            last_index=log.last,
            commit=log.committed,
            applied=log.applied,
            membership=raft.membership,
            transferee=leading.transferee if leading else NO_NODE,
            uncommitted_bytes=self.uncommitted_bytes,
            pending_reads=leading.reads.count() if leading else 0,
            progress=_progress_status(leading) if leading else {},
        )

    # --- events --------------------------------------------------------------------------

    def tick(self) -> None:
        """Advance the node's logical clock by one tick."""
        raft = self._raft
        raft.tick()
        leading = raft.leading
        if self.quiet and (
            (leading is not None and leading.send_wanted)
            or raft.role is not self._role
            or raft.term != self._term
            or raft.leader != self._leader
            or raft.messages
            or raft.messages_after
        ):
            self.quiet = False

    def idle_ticks(self) -> int:
        """Return the number of ticks that can pass without a timer expiring, if no event occurs.

        A simulation that uses virtual time can skip these ticks with `pass_ticks`.
        """
        return self._raft.idle_ticks()

    def pass_ticks(self, count: int) -> None:
        """Advance the logical clock by `count` ticks, which must not exceed `idle_ticks()`."""
        self._raft.pass_ticks(count)

    def set_election_timeout(self, ticks: int) -> None:
        """Override the randomized election timeout until it is next reset. For tests."""
        assert ticks > 0
        self._raft.election_timeout = ticks

    def align_heartbeats(self, ticks: int) -> None:
        """Set the heartbeat timer as if the last heartbeat had been sent `ticks` ticks ago.

        `ticks` must be less than `heartbeat_tick`. Groups that send heartbeats in the same tick
        share network frames and loop iterations.
        """
        assert 0 <= ticks < self._raft.config.heartbeat_tick
        if self._raft.leading is not None:
            self._raft.leading.heartbeat_elapsed = ticks

    def campaign(self) -> None:
        """Start an election now if this node is eligible."""
        self.quiet = False
        self._raft.campaign()

    def step(self, message: Message) -> None:
        """Process a message from another node."""
        self.quiet = False
        self._raft.step(message)

    def propose(self, data: bytes) -> int:
        """Append a proposal to the log and return its index.

        A different entry may end up committed at that index if leadership changes.

        Raises:
            ProposalDropped: The node is not the leader, is transferring leadership, or has
                too many uncommitted bytes.
        """
        self.quiet = False
        leading = self._raft.leading
        if leading is None:
            raise ProposalDropped(DropReason.NOT_LEADER)
        return leading.propose(data)

    def propose_conf_change(self, change: Change) -> int:
        """Append a membership change to the log and return its index.

        Raises:
            ProposalDropped: The node is not the leader, is transferring leadership, or has
                not yet applied the previous change.
            ChangeInvalid: The change is invalid for the current membership.
        """
        self.quiet = False
        leading = self._raft.leading
        if leading is None:
            raise ProposalDropped(DropReason.NOT_LEADER)
        return leading.propose_change(change)

    def apply_conf_change(self, change: Change) -> Membership:
        """Apply a committed membership change and return the new membership.

        Call this before `advance` on the Ready that contained the change.
        """
        self.quiet = False
        return self._raft.apply_change(change)

    def read_index(self, context: bytes | int) -> None:
        """Start a linearizable read. Its result arrives as a `ReadState` in a later `Ready`.

        A follower forwards the request to its leader. The request may be lost, so retry it after a
        timeout, or when the leader or term changes.

        Raises:
            ReadRefused: No leader is known, or too many reads are pending.
        """
        self.quiet = False
        self._raft.read_index(context)

    def transfer_leader(self, target: int) -> bool:
        """Start transferring leadership to a voter. Return False if that is not possible.

        Proposals are rejected until the transfer completes or is abandoned after an election
        timeout.
        """
        self.quiet = False
        leading = self._raft.leading
        return leading is not None and leading.transfer(target)

    @property
    def low_priority(self) -> bool:
        """Whether entries for low-priority followers are waiting for a call to `flush`."""
        leading = self._raft.leading
        return leading is not None and leading.low_priority_followers.has_deferred_entries

    @property
    def awaits_fastest(self) -> bool:
        """Whether uncommitted entries have been sent only to the fastest followers.

        If this lasts longer than a commit usually takes, call `flush` to involve the others.
        """
        log = self._raft.log
        return log.committed < log.last and self.low_priority

    def flush(self) -> None:
        """Release the replication and apply work that was deferred for batching.

        This sends pending entries to low-priority followers, and includes deferred committed
        entries in the next `Ready`.
        """
        if self._applies_later:
            self._applies_later = self.quiet = False
        leading = self._raft.leading
        if leading is not None and leading.low_priority_followers.has_deferred_entries:
            self.quiet = False
            leading.flush()

    def report_alive(self, member: int) -> None:
        """Treat a member as active although it has sent no Raft messages recently."""
        raft = self._raft
        if raft.leading is None:
            if raft.leader == member:
                raft.election_elapsed = 0
        elif member in raft.leading.progress:
            raft.leading.progress[member].recent_active = True

    def allow_idle(self, may_be_idle: bool) -> None:
        """Set whether this leader may skip heartbeats while the group is idle.

        Allow this only if the application regularly announces this node's leadership to all
        members, which then call `on_liveness_signal`. The leader should still send an occasional
        heartbeat, because a member may have lost track of the leader.
        """
        if self._raft.leading is not None:
            self._raft.leading.may_be_idle = may_be_idle

    def on_liveness_signal(self, member: int, *, leads_in: int) -> None:
        """Treat a sign of life from a member as a heartbeat or a heartbeat reply.

        The application calls this for traffic outside Raft, so that idle groups can skip
        heartbeats. `leads_in` is the term in which the member leads this group, or 0 if it is a
        follower.
        """
        raft = self._raft
        if raft.leading is not None:
            progress = raft.leading.progress.get(member)
            if progress is not None and raft.leading.is_idle():
                progress.recent_active = True
        elif (
            raft.leader == member
            and raft.term == leads_in
            and raft.liveness_signals < LIVENESS_SIGNALS_MAX
        ):
            raft.liveness_signals += 1
            raft.election_elapsed = 0

    def report_unreachable(self, member: int) -> None:
        """Report that messages to a member were dropped."""
        self.quiet = False
        if self._raft.leading is not None:
            self._raft.leading.report_unreachable(member)

    def needs_snapshot(self, snapshot: Snapshot) -> bool:
        """Return whether this snapshot would replace the local log when passed to `step`.

        If True, the caller must write all of the snapshot's data to disk before it calls `step`. If
        False, it calls `step` immediately, and the reply informs the leader that no snapshot is
        needed.
        """
        return self._raft.needs_snapshot(snapshot)

    def snapshot_progress(self, member: int) -> bool:
        """Report progress on a snapshot transfer, so that the transfer does not time out.

        Return False if no snapshot was sent to the member, the transfer was abandoned, or this node
        is no longer the leader.
        """
        self.quiet = False
        leading = self._raft.leading
        return leading is not None and leading.snapshot_progress(member)

    def is_sending_snapshot(self, member: int) -> bool:
        """Return whether this node is the leader and is sending the member a snapshot."""
        leading = self._raft.leading
        progress = leading.progress.get(member) if leading is not None else None
        return progress is not None and progress.state is ProgressState.SNAPSHOT

    def report_snapshot(self, member: int, ok: bool) -> None:
        """Report whether the snapshot transfer to a member succeeded."""
        self.quiet = False
        if self._raft.leading is not None:
            self._raft.leading.report_snapshot(member, ok)

    def peer_lost(self, member: int, wait: int | None = None) -> None:
        """Report that the connection to a member was reset, so its process has probably died.

        This is only a hint. If the member is the leader, this node starts a pre-vote within a few
        ticks and may vote for other candidates. The next message from the leader clears the
        suspicion.

        Args:
            member: ID of the disconnected member.
            wait: Ticks (at least 1) before the pre-vote, which lets the caller order the
                candidates. Random by default.
        """
        self.quiet = False
        raft = self._raft
        if raft.leading is not None:
            raft.leading.report_unreachable(member)
        elif raft.leader == member and member != NO_NODE:
            raft.suspect_leader(wait)

    def persist_applied(self) -> None:
        """Have the next Ready persist the commit index, if the saved one is behind `applied`.

        The commit index is normally saved only with later entries, so a restarted node reapplies
        its last entries only after a leader contacts it. Call this if it needs them earlier.
        """
        self.quiet, self._commit_to_persist = False, self._raft.log.applied

    # --- the Ready cycle -----------------------------------------------------------------

    def has_ready(self) -> bool:
        """Return whether `ready` has work to return. Always False between `ready` and `advance`."""
        if self.quiet or self._outstanding is not None:
            return False
        self.quiet = not self._has_updates()
        return not self.quiet

    def _has_updates(self) -> bool:
        raft = self._raft
        leading, log = raft.leading, raft.log
        if leading is not None and leading.send_wanted:
            leading.send()
        return (
            log.committed != self._commit
            or self._commit_to_persist > self._durable.commit
            or log.stable != log.last
            or (log.applied != log.committed and not self._applies_later)
            or raft.term != self._term
            or raft.vote != self._vote
            or raft.leader != self._leader
            or raft.role is not self._role
            or log.snapshot is not None
            or bool(raft.messages or raft.messages_after or raft.read_states)
        )

    def ready(self, *, applies_later: bool = False) -> Ready:
        """Return the pending work. The caller must call `advance` before calling this again.

        With `applies_later`, committed entries are withheld until `flush` is called. Followers can
        use this to apply entries in batches. While `has_pending_change` is true, they are withheld
        only from this Ready.
        """
        assert self._outstanding is None, "advance() was not called for the previous Ready"
        raft = self._raft
        leading, log = raft.leading, raft.log
        if leading is not None and leading.send_wanted:
            leading.send()
        entries = log.unstable() if log.stable != log.last else []
        for entry in entries:
            if entry.kind == EntryKind.CHANGE:
                self._last_change = entry.index
        self._applies_later = applies_later and not self.has_pending_change
        snapshot = log.snapshot
        committed = [] if applies_later else self._committed(log.committed)
        durable = self._durable
        must_sync = (
            bool(entries)
            or snapshot is not None
            or raft.term != durable.term
            or raft.vote != durable.vote
            or self._commit_to_persist > durable.commit
            # Nodes removed by a membership change may disappear permanently once it is applied.
            # After a restart, only the persisted commit index shows that their votes are no longer
            # required.
            or (
                log.committed > durable.commit
                and any(entry.kind == EntryKind.CHANGE for entry in committed)
            )
        )
        ready = self._outstanding = Ready(
            hard_state=self._hard_state(must_sync),
            entries=entries,
            snapshot=snapshot,
            committed=committed,
            messages=raft.messages,
            messages_after=raft.messages_after,
            read_states=raft.read_states,
            soft_state=self._soft_state(),
            must_sync=must_sync,
        )
        raft.messages, raft.messages_after, raft.read_states = [], [], []
        return ready

    def has_messages(self) -> bool:
        """Return whether `ready_without_write` may have messages or read states."""
        raft = self._raft
        wanted = raft.leading is not None and raft.leading.send_wanted
        return not self.quiet and (wanted or bool(raft.messages or raft.read_states))

    def ready_without_write(self) -> Ready:
        """Return the work that can proceed while a disk write is in progress.

        The result contains `messages`, `read_states` and the `committed` entries that are already
        durable locally, up to the first membership change. The driver processes it immediately and
        does not call `advance`. The outstanding Ready may contain the same committed entries.
        """
        raft = self._raft
        leading, log = raft.leading, raft.log
        if leading is not None and leading.send_wanted:
            leading.send()
        committed = list(takewhile(_is_normal, self._committed(min(log.committed, log.stable))))
        if committed:
            log.applied_to(committed[-1].index)
        ready = Ready(None, [], None, committed, raft.messages, [], raft.read_states, None, False)
        raft.messages, raft.read_states = [], []
        return ready

    def _hard_state(self, must_sync: bool) -> HardState | None:
        """Return the hard state to include in the next `Ready`, or None if there is none to write.

        It is included if it has changed, or if the `Ready` needs a disk write anyway and the commit
        index is not yet saved. Every durable entry is thus stored with the commit index known when
        it arrived, so a restarted node cannot overlook a committed membership change.
        """
        raft = self._raft
        term, vote, commit = raft.term, raft.vote, raft.log.committed
        has_changed = term != self._term or vote != self._vote or commit != self._commit
        # After a restart, a checkpoint can be ahead of the saved commit index.
        if has_changed or self._commit_to_persist > self._emitted.commit:
            self._term, self._vote, self._commit = term, vote, commit
            self._emitted = HardState(term, vote, commit, *raft.log.floor)
            return self._emitted
        return self._emitted if must_sync and self._emitted != self._durable else None

    def _soft_state(self) -> SoftState | None:
        raft = self._raft
        if raft.leader == self._leader and raft.role is self._role:
            return None
        self._leader, self._role = raft.leader, raft.role
        return SoftState(raft.leader, raft.role)

    def _committed(self, last: int) -> list[Entry]:
        raft, log = self._raft, self._raft.log
        if log.applied >= last or log.snapshot is not None:
            return []
        limit = raft.config.max_committed_bytes_per_ready
        return log.entries(log.applied + 1, last + 1, limit)

    def advance(self, ready: Ready) -> None:
        """Report that everything in `ready` has been written, sent and applied."""
        assert ready is self._outstanding, "this is not the outstanding Ready"
        self._outstanding, self.quiet = None, False
        raft, log = self._raft, self._raft.log
        if ready.committed and ready.committed[-1].index > log.applied:
            log.applied_to(ready.committed[-1].index)
        if ready.must_sync:
            self._on_persisted(ready)
        if raft.leading is not None:
            raft.leading.leave_joint_if_due()
        if log.tail_bytes > log.cached_bytes_max:
            log.trim()

    def _on_persisted(self, ready: Ready) -> None:
        log = self._raft.log
        if ready.snapshot is not None:
            self._raft.snapshot_applied(ready.snapshot)
        for entry in reversed(ready.entries):  # a new leader may have overwritten the last ones
            if log.stable_to(entry.index, entry.term):
                break
        if ready.hard_state is not None:
            self._durable = ready.hard_state
        self._raft.on_durable(self._durable.term)


def _is_normal(entry: Entry) -> bool:
    return entry.kind == EntryKind.NORMAL


def _progress_status(leading: Leader) -> dict[int, ProgressStatus]:
    return {member: _follower_status(progress) for member, progress in leading.progress.items()}


def _follower_status(progress: Progress) -> ProgressStatus:
    return ProgressStatus(
        match=progress.match,
        next=progress.next,
        state=progress.state,
        pending_snapshot=progress.pending_snapshot,
        inflight_messages=len(progress.inflights.sent),
        inflight_bytes=progress.inflights.bytes,
        paused=progress.is_paused(),
        recent_active=progress.recent_active,
    )
