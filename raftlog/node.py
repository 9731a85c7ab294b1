"""The interface of one Raft node: events go in, and a `Ready` comes out.

node.tick(); node.step(message); node.propose(data); ...
while node.has_ready():
    ready = node.ready()
    ...                       # send, write, send, apply
    node.advance(ready)

See `ready.Ready` for what the driver does in a turn.
"""

from __future__ import annotations

from itertools import takewhile
from typing import Final

from raftlog.config import Config
from raftlog.errors import (
    ChangeInvalid,
    ConfigError,
    DropReason,
    ProposalDropped,
    ReadRefused,
)
from raftlog.leader import Leader
from raftlog.membership import Change
from raftlog.messages import NOBODY, Entry, EntryKind, HardState, Membership, Message, Snapshot
from raftlog.progress import Progress, ProgressState
from raftlog.raft import Raft
from raftlog.ready import ProgressStatus, ReadState, Ready, Role, SoftState, Status
from raftlog.storage import Storage

VOUCHED_MAX: Final = 4
"""Signs of life in a row that count for a message. An idle leader sends one after two of them."""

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
    """One node of one Raft group. It must not be used by several threads at once.

    Between `ready()` and `advance()`, the node takes other events too. Their results are in the
    next Ready, or in that of `ready_without_write`.
    """

    __slots__ = (
        "_applies_later",
        "_commit",
        "_durable",
        "_emitted",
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
        """Start a node, or restart it, from the content of the storage."""
        raft = self._raft = Raft(config, storage)
        self.id = config.id
        hard_state, _ = storage.initial_state()
        self._durable = self._emitted = hard_state
        # The hard state and soft state in the last Ready, field by field, because `has_ready` must
        # cost nothing.
        self._term, self._vote, self._commit = hard_state.term, hard_state.vote, raft.log.committed
        self._leader, self._role = raft.leader, raft.role
        self._outstanding: Ready | None = None
        self._applies_later = False  #: committed entries wait for `flush`
        #: Whether `has_ready` has returned False and nothing has happened since. Hosts of many
        #: groups use this, so that they need not ask each group in each turn. If it is True, term
        #: and role are those of the last Ready.
        self.quiet = False

    # --- what it is ----------------------------------------------------------------------

    @property
    def term(self) -> int:
        return self._raft.term

    @property
    def leader(self) -> int:
        """The leader's id; 0 if none is known."""
        return self._raft.leader

    @property
    def role(self) -> Role:
        return self._raft.role

    @property
    def handed_over(self) -> bool:
        """Whether this node last stood for election because the leader had asked it to."""
        return self._raft.handed_over

    def leads_in(self, term: int) -> bool:
        """Whether this node is the leader of this term."""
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
        """The index up to which the log is on this node's disk."""
        return self._raft.log.stable

    @property
    def is_term_durable(self) -> bool:
        """Whether the present term is on this node's disk. Until then no vote of it leaves."""
        return self._raft.durable_term == self._raft.term

    @property
    def last_index(self) -> int:
        return self._raft.log.last

    @property
    def uncommitted_bytes(self) -> int:
        """The data of the entries that this leader has not committed; 0 if it does not lead."""
        leading = self._raft.leading
        return leading.uncommitted.bytes if leading is not None else 0

    @property
    def membership(self) -> Membership:
        return self._raft.membership

    def compactable_to(self) -> int:
        """Return the index up to which the log may be compacted without harm to other members.

        A leader keeps what active members still need; see `Leader.compactable_to`.
        """
        leading = self._raft.leading
        return leading.compactable_to() if leading is not None else self._raft.log.applied

    def status(self) -> Status:
        """Return everything worth showing. Too slow for the hot path."""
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
            transferee=leading.transferee if leading else NOBODY,
            uncommitted_bytes=self.uncommitted_bytes,
            pending_reads=leading.reads.count() if leading else 0,
            progress=_progress_status(leading) if leading else {},
        )

    # --- events --------------------------------------------------------------------------

    def tick(self) -> None:
        """Advance the node's time by one tick."""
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
        """Return how many of the next ticks would only count time, if no other event comes.

        A driver with virtual time may pass these ticks at once, with `pass_ticks`.
        """
        return self._raft.idle_ticks()

    def pass_ticks(self, count: int) -> None:
        """Advance the node's time by several ticks at once, at most `idle_ticks()`."""
        self._raft.pass_ticks(count)

    def set_election_timeout(self, ticks: int) -> None:
        """Set the present random timeout, for tests. It applies until the next one is chosen."""
        assert ticks > 0
        self._raft.election_timeout = ticks

    def align_heartbeats(self, ticks: int) -> None:
        """Continue as if the last heartbeat was so many ticks ago, below `heartbeat_tick`.

        Groups whose leaders send heartbeats in the same tick share frames and turns.
        """
        assert 0 <= ticks < self._raft.config.heartbeat_tick
        if self._raft.leading is not None:
            self._raft.leading.heartbeat_elapsed = ticks

    def campaign(self) -> None:
        """Stand for election now, if this node may."""
        self.quiet = False
        self._raft.campaign()

    def step(self, message: Message) -> None:
        """Process a message from another node."""
        self.quiet = False
        self._raft.step(message)

    def propose(self, data: bytes) -> int:
        """Append an entry; return its index. In the end another entry may be committed there.

        Raise `ProposalDropped` (not leader, transferring, too many uncommitted bytes).
        """
        self.quiet = False
        leading = self._raft.leading
        if leading is None:
            raise ProposalDropped(DropReason.NOT_LEADER)
        return leading.propose(data)

    def propose_conf_change(self, change: Change) -> int:
        """Append a membership change; return its index.

        Raise `ProposalDropped` (also while another change is not applied) or `ChangeInvalid`.
        """
        self.quiet = False
        leading = self._raft.leading
        if leading is None:
            raise ProposalDropped(DropReason.NOT_LEADER)
        return leading.propose_change(change)

    def apply_conf_change(self, change: Change) -> Membership:
        """Apply a committed change from a Ready, before its `advance`. Return the new
        membership."""
        self.quiet = False
        return self._raft.apply_change(change)

    def read_index(self, context: bytes | int) -> None:
        """Ask from which index a read may be answered. A `ReadState` has the answer later.

        A follower asks its leader. The answer may never come. So ask again if the leader or the
        term changes, and after a deadline. Raise `ReadRefused`.
        """
        self.quiet = False
        self._raft.read_index(context)

    def transfer_leader(self, target: int) -> bool:
        """Transfer leadership to a voter; return False if this node cannot.

        Proposals are refused until the transfer is done, or is given up after an election timeout.
        """
        self.quiet = False
        leading = self._raft.leading
        return leading is not None and leading.transfer(target)

    @property
    def low_priority(self) -> bool:
        """Whether followers lack entries that no majority needs: call `flush` soon."""
        leading = self._raft.leading
        return leading is not None and leading.low_priority_followers.lack_entries

    def flush(self) -> None:
        """Do what nobody waits for: send low-priority followers the entries that they lack, and
        give the next Ready the committed entries that were to be applied later."""
        if self._applies_later:
            self._applies_later = self.quiet = False
        leading = self._raft.leading
        if leading is not None and leading.low_priority_followers.lack_entries:
            self.quiet = False
            leading.flush()

    def report_alive(self, member: int) -> None:
        """Do not count a silent member as lost, because it is known to be alive."""
        raft = self._raft
        if raft.leading is None:
            if raft.leader == member:
                raft.election_elapsed = 0
        elif member in raft.leading.progress:
            raft.leading.progress[member].recent_active = True

    def allow_idle(self, may_be_idle: bool) -> None:
        """Send no heartbeats while nothing happens, if this node leads.

        may_be_idle: the host tells all members often that this node leads, and they call `hear`.
        Let the leader send a heartbeat now and then, because a member may have lost what it knew.
        """
        if self._raft.leading is not None:
            self._raft.leading.may_be_idle = may_be_idle

    def hear(self, member: int, *, leads_in: int) -> None:
        """Take a sign of life from a member's host in place of a heartbeat or its answer.

        leads_in: the term in which the member leads this group; 0 if it follows.
        """
        raft = self._raft
        if raft.leading is not None:
            progress = raft.leading.progress.get(member)
            if progress is not None and raft.leading.is_idle():
                progress.recent_active = True
        elif raft.leader == member and raft.term == leads_in and raft.vouched < VOUCHED_MAX:
            raft.vouched += 1
            raft.election_elapsed = 0

    def report_unreachable(self, member: int) -> None:
        """Note that messages to this member were dropped."""
        self.quiet = False
        if self._raft.leading is not None:
            self._raft.leading.unreachable(member)

    def lacks(self, snapshot: Snapshot) -> bool:
        """Whether `step` with a leader's snapshot would replace the log.

        If so, the driver calls `step` only when all data of the snapshot is on the disk. If not,
        the driver calls `step` at once, and the leader hears that this node needs no snapshot.
        """
        return self._raft.lacks(snapshot)

    def snapshot_progress(self, member: int) -> bool:
        """Note that a part of the snapshot was sent to this member, so that it is not probed
        meanwhile.

        Return False if this node has sent it no snapshot, does not lead any more, or has given up.
        """
        self.quiet = False
        leading = self._raft.leading
        return leading is not None and leading.snapshot_progress(member)

    def is_sent_snapshot(self, member: int) -> bool:
        """Whether, as this leader knows, a snapshot is on its way to this member."""
        leading = self._raft.leading
        progress = leading.progress.get(member) if leading is not None else None
        return progress is not None and progress.state is ProgressState.SNAPSHOT

    def report_snapshot(self, member: int, ok: bool) -> None:
        """Note whether the snapshot for this member has arrived or has failed."""
        self.quiet = False
        if self._raft.leading is not None:
            self._raft.leading.snapshot_reported(member, ok)

    def peer_lost(self, member: int, wait: int | None = None) -> None:
        """Note that the link to this member's process was reset, so it has most likely died.

        This is only a hint. The member's followers ask for pre-votes within a few ticks, and may
        vote for others. If the member is alive, its next message ends the doubt.

        wait: ticks until this node asks, at least 1, if the caller knows an order in which the
        members should stand. Without it the number is random.
        """
        self.quiet = False
        raft = self._raft
        if raft.leading is not None:
            raft.leading.unreachable(member)
        elif raft.leader == member and member != NOBODY:
            raft.doubt_leader(wait)

    # --- the turn ------------------------------------------------------------------------

    def has_ready(self) -> bool:
        """Whether `ready` has anything to return; False until the last Ready has advanced."""
        if self.quiet or self._outstanding is not None:
            return False
        self.quiet = not self._has_news()
        return not self.quiet

    def _has_news(self) -> bool:
        raft = self._raft
        leading, log = raft.leading, raft.log
        if leading is not None and leading.send_wanted:
            leading.send()
        return (
            log.committed != self._commit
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
        """Return the work of this turn. `advance` must follow before the next call.

        applies_later: committed entries wait until `flush` is called. A follower may do this.
        """
        self._applies_later = applies_later
        assert self._outstanding is None, "the last Ready has not advanced"
        raft = self._raft
        leading, log = raft.leading, raft.log
        if leading is not None and leading.send_wanted:
            leading.send()
        entries = log.unstable() if log.stable != log.last else []
        snapshot = log.snapshot
        committed = [] if applies_later else self._committed(log.committed)
        durable = self._durable
        must_sync = (
            bool(entries)
            or snapshot is not None
            or raft.term != durable.term
            or raft.vote != durable.vote
            # The nodes that a change removes may be gone for good once it is applied. After a
            # restart, only the commit index on the disk says that their votes are not needed.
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
        """Whether `ready_without_write` may have messages or reads."""
        raft = self._raft
        wanted = raft.leading is not None and raft.leading.send_wanted
        return not self.quiet and (wanted or bool(raft.messages or raft.read_states))

    def ready_without_write(self) -> Ready:
        """Return the work that need not wait while the disk is busy. No `advance` follows.

        That is `messages`, `read_states`, and the `committed` entries that are on this disk, up to
        a membership change. The driver does it at once. A Ready that has not advanced may have
        these entries too.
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
        """Return the hard state if it has changed. With a write, also return an unwritten commit
        index.

        So a node that has an entry on disk also has the commit index that was known when the entry
        came. After a restart it cannot overlook a committed membership change.
        """
        raft = self._raft
        term, vote, commit = raft.term, raft.vote, raft.log.committed
        if term != self._term or vote != self._vote or commit != self._commit:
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
        """Note that everything in `ready` is done: written, sent and applied."""
        assert ready is self._outstanding, "this Ready is not the last one"
        self._outstanding, self.quiet = None, False
        raft, log = self._raft, self._raft.log
        if ready.committed and ready.committed[-1].index > log.applied:
            log.applied_to(ready.committed[-1].index)
        if ready.must_sync:
            self._written(ready)
        if raft.leading is not None:
            raft.leading.leave_joint_if_due()
        if log.tail_bytes > log.cached_bytes_max:
            log.trim()

    def _written(self, ready: Ready) -> None:
        log = self._raft.log
        if ready.snapshot is not None:
            self._raft.snapshot_applied(ready.snapshot)
        for entry in reversed(ready.entries):  # a new leader may have replaced the last ones
            if log.stable_to(entry.index, entry.term):
                break
        if ready.hard_state is not None:
            self._durable = ready.hard_state
        self._raft.durable(self._durable.term)


def _is_normal(entry: Entry) -> bool:
    return entry.kind == EntryKind.NORMAL


def _progress_status(leading: Leader) -> dict[int, ProgressStatus]:
    return {member: _one_status(progress) for member, progress in leading.progress.items()}


def _one_status(progress: Progress) -> ProgressStatus:
    return ProgressStatus(
        match=progress.match,
        next=progress.next,
        state=progress.state,
        pending_snapshot=progress.pending_snapshot,
        inflight_messages=len(progress.inflights.sent),
        inflight_bytes=progress.inflights.bytes,
        paused=progress.paused(),
        recent_active=progress.recent_active,
    )
