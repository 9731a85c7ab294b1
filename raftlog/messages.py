"""The data that Raft nodes store and exchange: entries, hard state, snapshots and messages.

    tag  message           from -> to             content
     1   AppendRequest     leader -> any          entries after (prev_index, prev_term)
     2   AppendReply       any -> leader          the log matches and is durable up to index
     3   AppendReject      any -> leader          log mismatch, with a hint where to retry
     4   HeartbeatRequest  leader -> any          commit index and read round
     5   HeartbeatReply    any -> leader          the same read round
     6   PreVoteRequest    pre-candidate -> voter request for a non-binding vote
     7   PreVoteReply      voter -> pre-candidate
     8   VoteRequest       candidate -> voter
     9   VoteReply         voter -> candidate
    10   SnapshotRequest   leader -> any          a snapshot that replaces compacted entries
    11   TimeoutNow        leader -> voter        start an election now (thesis §3.10)
    12   StaleTerm         any -> old leader      the leader's term is out of date
    13   ReadIndexRequest  follower -> leader     request for a read index
    14   ReadIndexReply    leader -> follower

Each message has its own type, so no field is overloaded. All messages carry the sender, the target
and the sender's term, except that pre-votes carry the term of the prospective election.

Structs are encoded as msgpack arrays, both on the wire and in the log. Tags are part of the format
and must never be reused. New fields must go at the end and have a default.
"""

from enum import IntEnum

import msgspec

NO_NODE = 0
"""Placeholder node ID that stands for no leader, no vote or no transfer target."""


class EntryKind(IntEnum):
    """The type of a log entry's data."""

    NORMAL = 0  #: a state machine command; empty for the no-op that starts a term
    CHANGE = 1  #: an encoded membership `Change`


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A Raft log entry. `kind` is an `EntryKind`."""

    index: int
    term: int
    kind: int
    data: bytes


class HardState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state that a node must persist before it votes or acknowledges entries.

    `commit` is only a hint and may lag.

    If the node previously dropped its log for this group, (floor_term, floor_index) is the last
    entry of that log. The replica does not vote for a candidate whose log is less up to date than
    that, and does not campaign with such a log itself. Entries that it acknowledged may have been
    committed, and their safety may still depend on its vote.
    """

    term: int = 0
    vote: int = NO_NODE
    commit: int = 0
    floor_term: int = 0
    floor_index: int = 0

    def after_drop(self, last_term: int, last_index: int) -> HardState:
        """Return the hard state to keep after dropping a log that ends at the given entry.

        Acknowledgments from the dropped replica may still be in flight, and they must not be
        attributed to its replacement. The new replica therefore starts in the next term.
        """
        floor = max((self.floor_term, self.floor_index), (last_term, last_index))
        return HardState(self.term + 1, NO_NODE, 0, *floor)


class Membership(msgspec.Struct, frozen=True, array_like=True):
    """A group's configuration, as sorted tuples of node IDs.

    `outgoing` holds the old voters during joint consensus (thesis §4.3) and is otherwise empty.
    `learners_next` are outgoing voters that become learners when the joint configuration is left.
    If `auto_leave` is set, the leader leaves it automatically.
    """

    voters: tuple[int, ...] = ()
    outgoing: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    learners_next: tuple[int, ...] = ()
    auto_leave: bool = False


class Snapshot(msgspec.Struct, frozen=True, array_like=True):
    """The state machine's state and the membership as of the entry (`index`, `term`).

    `data` is either the state itself or a reference that the application uses to find it. An
    application that transfers snapshots in chunks keeps `data` small, and passes the message to
    `RawNode.step` only after all chunks have arrived.
    """

    index: int
    term: int
    membership: Membership
    data: bytes = b""


# --- messages -----------------------------------------------------------------------------


class AppendRequest(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """AppendEntries: the entries after (prev_index, prev_term), and the commit index."""

    sender: int
    target: int
    term: int
    prev_index: int
    prev_term: int
    commit: int
    entries: tuple[Entry, ...]


class AppendReply(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """Acknowledges that the sender's log is durable and matches the leader's up to `index`."""

    sender: int
    target: int
    term: int
    index: int


class AppendReject(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """Rejects an append because the sender's log does not match at index `rejected`.

    `hint_index` is the highest index at which the logs might match, and `hint_term` is the term of
    the sender's entry there.
    """

    sender: int
    target: int
    term: int
    rejected: int
    hint_index: int
    hint_term: int


class HeartbeatRequest(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """A leader's heartbeat. `commit` never exceeds the target's match index."""

    sender: int
    target: int
    term: int
    commit: int
    read_round: int  #: the leader's ReadIndex round in this term; echoed in the reply


class HeartbeatReply(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """A heartbeat response, which confirms that the leader was still current in `read_round`."""

    sender: int
    target: int
    term: int
    read_round: int


class PreVoteRequest(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """Requests a pre-vote. `term` is the prospective term: the sender's term plus one."""

    sender: int
    target: int
    term: int
    last_index: int
    last_term: int


class PreVoteReply(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """Grants or rejects a pre-vote.

    `term` is the requested term if granted, and the sender's own term otherwise. A rejection
    carries the index and term of the sender's last committed entry.
    """

    sender: int
    target: int
    term: int
    granted: bool
    commit_index: int = 0
    commit_term: int = 0


class VoteRequest(msgspec.Struct, frozen=True, array_like=True, tag=8, gc=False):
    """Requests a vote in `term`. `transfer` is set during a leadership transfer."""

    sender: int
    target: int
    term: int
    last_index: int
    last_term: int
    transfer: bool = False


class VoteReply(msgspec.Struct, frozen=True, array_like=True, tag=9, gc=False):
    """Grants or rejects a vote. Sent only after the vote has been written to disk.

    `commit_index` and `commit_term` have the same meaning as in `PreVoteReply`.
    """

    sender: int
    target: int
    term: int
    granted: bool
    commit_index: int = 0
    commit_term: int = 0


class SnapshotRequest(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """InstallSnapshot: sent when the target needs entries that the leader has compacted."""

    sender: int
    target: int
    term: int
    snapshot: Snapshot


class TimeoutNow(msgspec.Struct, frozen=True, array_like=True, tag=11, gc=False):
    """Instructs the target of a leadership transfer to start an election immediately."""

    sender: int
    target: int
    term: int


class StaleTerm(msgspec.Struct, frozen=True, array_like=True, tag=12, gc=False):
    """Notifies a leader from an older term that the sender has moved on to `term`."""

    sender: int
    target: int
    term: int


class ReadIndexRequest(msgspec.Struct, frozen=True, array_like=True, tag=13, gc=False):
    """Requests the log index that a follower must apply before it serves a linearizable read.

    `context` identifies the request. The sending node generates it, rather than using the value
    that was passed to `RawNode.read_index`.
    """

    sender: int
    target: int
    term: int
    context: int


class ReadIndexReply(msgspec.Struct, frozen=True, array_like=True, tag=14, gc=False):
    """Carries the read index: the read can be served once `index` has been applied."""

    sender: int
    target: int
    term: int
    context: int
    index: int


Message = (
    AppendRequest
    | AppendReply
    | AppendReject
    | HeartbeatRequest
    | HeartbeatReply
    | PreVoteRequest
    | PreVoteReply
    | VoteRequest
    | VoteReply
    | SnapshotRequest
    | TimeoutNow
    | StaleTerm
    | ReadIndexRequest
    | ReadIndexReply
)

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


class MessageInvalid(ValueError):
    """The data cannot be decoded as a Raft message."""


def encode_message(message: Message) -> bytes:
    """Encode a message for the wire."""
    return _encoder.encode(message)


def decode_message(data: bytes | memoryview) -> Message:
    """Decode a message, or raise `MessageInvalid`."""
    try:
        return _decoder.decode(data)
    except msgspec.MsgspecError as error:
        raise MessageInvalid(str(error)) from error
