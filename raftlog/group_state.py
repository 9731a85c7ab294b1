"""The store's metadata records: the state of each group and the identity of the node."""

import msgspec

from raftlog.messages import HardState, Membership
from raftlog.record import NO_CHAIN
from raftlog.write import LogBounds, Mark

FIRST_INCARNATION = 1
FIRST_EDITION = 1


class Identity(msgspec.Struct, frozen=True, array_like=True):
    """The cluster and node that own a data directory."""

    cluster: str
    node: str


class GroupState(msgspec.Struct, frozen=True, array_like=True):
    """A group's durable metadata, rewritten with every write to the group.

               before   checkpoint         last
    k..k.k.kk.k|##########|#################|       k: a retained record
               chain                        chain

    `before` is the last compacted entry, or (0, 0) in a new group; the log starts after it. `last`
    records the end of the log, so that truncation can be detected. A checkpoint index of 0 means
    that there is no checkpoint.

    Invariant: before <= checkpoint <= last, and before = 0 if there is no checkpoint.
    """

    incarnation: int
    before_index: int
    before_term: int
    before_chain: int
    last_index: int
    last_chain: int
    hard_state: HardState
    membership: Membership  #: as of the checkpoint, or the initial one if there is none
    edition: int = FIRST_EDITION  #: incremented when the log is replaced or dropped
    checkpoint_index: int = 0
    checkpoint_term: int = 0
    checkpoint_chunks: int = 0
    dropped: bool = False  #: the group was dropped; only this node's voting state remains
    writes: int = 0  #: this group's share of `GroupStore.write_count`

    @property
    def checkpoint(self) -> Mark | None:
        """The latest complete checkpoint, or None."""
        if not self.checkpoint_index:
            return None
        return Mark(
            self.checkpoint_index, self.checkpoint_term, self.membership, self.checkpoint_chunks
        )

    @property
    def extent(self) -> LogBounds:
        """The bounds of the log, against which writes are validated."""
        return LogBounds(self.before_index, self.last_index, self.hard_state, self.checkpoint_index)


def new_state(membership: Membership) -> GroupState:
    """Return the initial state of a group that this store has never hosted."""
    return GroupState(
        incarnation=FIRST_INCARNATION,
        before_index=0,
        before_term=0,
        before_chain=NO_CHAIN,
        last_index=0,
        last_chain=NO_CHAIN,
        hard_state=HardState(),
        membership=membership,
    )


def dropped_state(state: GroupState, last_term: int) -> GroupState:
    """Return the state to keep for a dropped group: only its voting state and log edition."""
    return msgspec.structs.replace(
        new_state(Membership()),
        incarnation=state.incarnation,
        hard_state=state.hard_state.after_drop(last_term, state.last_index),
        edition=state.edition + 1,
        dropped=True,
        writes=state.writes,
    )


decode_state = msgspec.msgpack.Decoder(GroupState).decode
decode_identity = msgspec.msgpack.Decoder(Identity).decode
