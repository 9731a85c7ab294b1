"""The values that a Raft node returns to the application that drives it: `Ready` and `Status`."""

from dataclasses import dataclass
from enum import StrEnum

import msgspec

from raftlog.messages import Entry, HardState, Membership, Message, Snapshot
from raftlog.progress import ProgressState


class Role(StrEnum):
    """A node's role in the current term."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class SoftState(msgspec.Struct, frozen=True, array_like=True):
    """Volatile state: the current leader (0 if unknown) and this node's role."""

    leader: int
    role: Role


class ReadState(msgspec.Struct, frozen=True, array_like=True):
    """A confirmed read, identified by `context`. Serve it once the log is applied up to `index`."""

    context: bytes | int
    index: int


class Ready(msgspec.Struct, frozen=True):
    """A batch of work for the driver, which must process it in this order.

    1. Send `messages`.
    2. If `must_sync` is set, write `snapshot`, `entries` and `hard_state` in one transaction
       and wait until it is durable. Otherwise only the commit index has changed, and the
       write can be skipped because the next Ready with `must_sync` repeats it.
    3. Send `messages_after`, which depend on that write.
    4. Restore the state machine from `snapshot`, apply `committed` and serve `read_states`.
       For each CHANGE entry, call `apply_conf_change` and persist the returned membership no
       later than the applied index.
    5. Call `advance`.

    Committed entries that were durable before this Ready (see `RawNode.stable`) may be applied
    before the write, up to but excluding the first membership change.

    While it waits in step 2, the driver can continue with `RawNode.ready_without_write`.
    """

    hard_state: HardState | None
    entries: list[Entry]
    snapshot: Snapshot | None
    committed: list[Entry]
    messages: list[Message]
    messages_after: list[Message]
    read_states: list[ReadState]
    soft_state: SoftState | None
    must_sync: bool


@dataclass(slots=True, frozen=True)
class ProgressStatus:
    """A follower's replication progress, as tracked by the leader."""

    match: int
    next: int
    state: ProgressState
    pending_snapshot: int
    inflight_messages: int
    inflight_bytes: int
    paused: bool
    recent_active: bool


@dataclass(slots=True, frozen=True)
class Status:
    """A node's Raft state, for display and metrics. `progress` is empty except on a leader."""

    id: int
    term: int
    vote: int
    leader: int
    role: Role
    first_index: int
    last_index: int
    commit: int
    applied: int
    membership: Membership
    transferee: int
    uncommitted_bytes: int
    pending_reads: int
    progress: dict[int, ProgressStatus]
