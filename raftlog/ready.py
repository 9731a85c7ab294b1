"""The work that a Raft node gives to its driver in each turn, and the status that it shows."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

import msgspec

from raftlog.messages import Entry, HardState, Membership, Message, Snapshot
from raftlog.progress import ProgressState


class Role(str, Enum):
    """The role of a node in its term."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class SoftState(msgspec.Struct, frozen=True, array_like=True):
    """The leader (0 if none is known) and this node's role. Neither is durable."""

    leader: int
    role: Role


class ReadState(msgspec.Struct, frozen=True, array_like=True):
    """The read called `context` may be answered once the entry at `index` is applied."""

    context: bytes | int
    index: int


class Ready(msgspec.Struct, frozen=True):
    """The work of one turn. The driver does it in this order:

    1. send `messages`;
    2. if `must_sync`: write `snapshot`, `entries` and `hard_state` in one transaction, and
       wait until it is durable. Otherwise only the commit index has changed. It need not be
       written, because the next Ready with a write has it again;
    3. send `messages_after`: they promise what was written;
    4. restore the machine from `snapshot`, apply `committed`; for each entry of kind CHANGE
       call `apply_conf_change`, and make the membership it returns durable no later than
       the applied index; answer `read_states`;
    5. `advance`.

    Committed entries that were durable here before this Ready (`RawNode.stable`) may be applied
    before the write. This is not allowed for membership changes and the entries after them.
    While it waits in step 2, the driver may go on with `RawNode.ready_without_write`.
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
    """A follower, as its leader sees it."""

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
    """A node as it sees itself, for people and metrics. Only a leader has `progress`."""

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
