"""The protocol between nodes: one frame for each peer and each phase of a turn.

    node -> node   0x01, msgpack [cluster, sender, boot, number, topology, address, [record, ...]]

Frames from one node to another are numbered without gaps. If a number is missing, the receiver
knows that records were lost. It asks its own clients to repeat the operations whose answers may
have been in the lost frame. It also sends `Lost`, so that the sender's clients repeat what was
asked in this frame. Nothing is ever queued for a peer that cannot be reached.

Parts of snapshots (`Bodies`, `State`) travel in frames of their own, with number 0 and over
separate links. So nothing else waits behind them. A lost part is asked for again.
"""

from __future__ import annotations

from typing import Any, TypeAlias, cast

import msgspec

from broker.wire.pressure import PressureReport
from raftlog.messages import Entry, Membership

VERSION = 1
_VERSION_BYTE = bytes([VERSION])
_UNDECODABLE = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)


class PeerProtocolError(ValueError):
    """These bytes are not a peer frame of this version."""


class Record(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Base class of the records in a peer frame."""


class RaftRecord(Record, frozen=True, tag=1):
    """A message of a Raft group, encoded by `raftlog.messages`."""

    group: int
    incarnation: int
    message: memoryview  #: of the frame that brought it


class Forward(Record, frozen=True, tag=2):
    """Commands from clients of the sender, for a shard that the receiver leads or keeps."""

    shard: int
    commands: list[tuple[int, bytes]]  #: (session, command); session 0: the sender itself


class ConfirmRecord(Record, frozen=True, tag=3):
    """Operations that are done and have no other answer. `index` is that of the entry."""

    shard: int
    index: int
    sessions: list[tuple[int, list[int]]]  #: (session, seqs)


class ReplyRecord(Record, frozen=True, tag=4):
    """The answer to one operation."""

    shard: int
    index: int
    session: int
    seq: int
    value: Any


class RefuseRecord(Record, frozen=True, tag=5):
    """One operation is refused."""

    shard: int
    index: int
    session: int
    seq: int
    code: int
    text: str


class MisroutedRecord(Record, frozen=True, tag=6):
    """The shard does not know the operation's queue: route it again."""

    shard: int
    session: int
    seq: int


class Relay(Record, frozen=True, tag=7):
    """Encoded answers for a client that the receiver serves.

    `epoch` is the session's epoch as the sender knows it. Answers from before the session came back
    to the receiver are late, because the session may have settled these messages at another node.
    """

    session: int
    answers: list[bytes]
    epoch: int = 0


class Leads(Record, frozen=True, tag=8):
    """The shards that the sender leads and serves, with its terms."""

    shards: list[tuple[int, int]]  #: (shard, term)
    leaving: bool = False  #: the sender is about to stop: give it nothing to lead
    unix_ms: int = 0  #: by the sender's own clock; 0: not told
    passes_on: bool = False  #: the sender knows `Detour`
    unheard: list[str] = []  #: nodes that the sender does not hear over their own link
    busy_ms: int = 0  #: how long the sender may be silent, because it works on something large
    stopped: str = ""  #: why the sender stops: its last message
    write_us: int = 0  #: how long a write to the sender's disk takes; 0: not known
    is_slow: bool = False  #: that is far longer than elsewhere: give the sender nothing to lead
    is_stalled: bool = False  #: a write of the sender does not end: it takes part in no group
    crowded: bool = False  #: many clients wait to be let in at the sender: graces do not count
    pressure: PressureReport = PressureReport()


class Lost(Record, frozen=True, tag=9):
    """Frames of the receiver did not arrive at the sender."""


class Ask(Record, frozen=True, tag=10):
    """A question about the sender's view that changes nothing."""

    number: int
    what: str


class Told(Record, frozen=True, tag=11):
    """The answer to `Ask`: plain data."""

    number: int
    value: Any


class OfGroup(Record, frozen=True):
    """Base class of the records about the state of a Raft group after an entry."""

    group: int
    incarnation: int
    index: int


class PullBodies(OfGroup, frozen=True, tag=12):
    """Send the bodies of messages with ids above `after` that came up to the entry at `index`."""

    after: int


class Bodies(OfGroup, frozen=True, tag=13):
    """The answer to `PullBodies`: all bodies that are alive, with ids above `after` and up to `to`.

    `index` and `after` are those of the question.
    """

    after: int
    to: int
    bodies: list[tuple[int, bytes]]  #: (message id, its encoded `Enqueue`), ids ascending


class PullState(OfGroup, frozen=True, tag=14):
    """Send a chunk of your checkpoint at `index`."""

    number: int


class State(OfGroup, frozen=True, tag=15):
    """The answer to `PullState`: chunk `number` of the checkpoint at `index`.

    If `index` is not the one that was asked for, the sender has this checkpoint now, or none if it
    is 0. Then `data` is empty. It is also empty if `number` is behind the last chunk.
    """

    term: int
    membership: Membership
    chunks: int
    number: int
    data: bytes


class StateHash(OfGroup, frozen=True, tag=20):
    """The hash of the state of a group's machine after an entry, at the sender."""

    format: int  #: of the hash: hashes of different formats are not compared
    hash: bytes


class EntryPull(Record, frozen=True, tag=21):
    """Ask for copies of log entries and bodies, because the sender repairs its directory."""

    number: int
    group: int
    incarnation: int
    entries: list[int]  #: indexes
    bodies: list[int]  #: message ids


class EntryPart(Record, frozen=True, tag=22):
    """The answer to `EntryPull`: what the sender has of it, or only a part if it is much."""

    number: int
    group: int
    entries: list[Entry]
    bodies: list[tuple[int, bytes]]  #: (message id, body)


class Question(Record, frozen=True, tag=23):
    """A client of the sender asks about a shard that the receiver leads or keeps.

    The question is repeated until it is answered. This is safe because it changes nothing.
    """

    number: int
    shard: int
    kind: str
    data: bytes  #: msgpack, as the kind has it


class Answered(Record, frozen=True, tag=24):
    """The answer to `Question`."""

    number: int
    code: int  #: of a refusal; 0: none
    data: bytes  #: msgpack, as the kind has it; of a refusal its text, UTF-8


class Groups(Record, frozen=True, tag=16):
    """The members of the groups that the sender leads: (shard, term, version, voters, learners).

    version: of the list of nodes that the group has reached; 0 while the group is on its way.
    """

    groups: list[tuple[int, int, int, list[int], list[int]]]


class Change(Record, frozen=True, tag=17):
    """An operator at the sender wants to change the list of nodes. Repeated until answered."""

    number: int
    kind: str  #: add, promote, remove, drain, undrain, transfer, rebalance or finalize
    node: str
    host: str = ""
    port: int = 0
    shards: tuple[int, ...] = ()  #: only to transfer; (): all that the node keeps


class Changed(Record, frozen=True, tag=18):
    """The answer to `Change`: code 0 if the change is made, otherwise why not."""

    number: int
    code: int
    text: str


class Dismissed(Record, frozen=True, tag=19):
    """The receiver does not belong to the cluster, and has to stop with this exit code.

    If the receiver's disk is not `disk`, it goes on: another node has used its name.
    """

    code: int
    text: str
    disk: bytes = b""


class TransferAnswers(Record, frozen=True, tag=25):
    """What became of transfers to a shard of the sender. The receiver leads the shard that sent
    them."""

    source: int  #: whose transfers they are
    shard: int  #: where they arrived
    seqs: list[int]  #: their numbers
    misrouted: list[int]  #: of those whose queue is not there: route them again


class Detour(Record, frozen=True, tag=26):
    """A whole frame for a node that its sender cannot reach. The receiver is this node, or passes
    it on."""

    target: str
    frame: bytes


_ClientRecord: TypeAlias = (
    ConfirmRecord
    | ReplyRecord
    | RefuseRecord
    | MisroutedRecord
    | Relay
    | Question
    | Answered
    | TransferAnswers
)
_NodeRecord: TypeAlias = Leads | Lost | Ask | Told | Groups | Change | Changed | Dismissed | Detour
_CopyRecord: TypeAlias = PullBodies | Bodies | PullState | State | StateHash | EntryPull | EntryPart
AnyRecord: TypeAlias = RaftRecord | Forward | _ClientRecord | _NodeRecord | _CopyRecord


class PeerFrame(msgspec.Struct, frozen=True, array_like=True):
    """A frame from one node to another."""

    cluster: bytes
    sender: str
    boot: int
    number: int  #: 0: a part of a snapshot, which is not counted
    topology: int  #: the sender's applied index of shard 0
    address: str  #: host:port where the sender serves clients
    records: list[AnyRecord]
    disk: bytes = b""  #: the sender's disk, see `GroupStore.disk_id`
    endpoint: str = ""  #: host:port where the other nodes reach the sender
    target_disk: bytes = b""  #: the disk that shard 0 knows of the receiver
    target: str = ""  #: the receiver's name; another node may be at its address by now
    features: int = 1  #: how many the sender has; see `broker.wire.features`
    page: str = ""  #: host:port where the sender serves its web page
    zone: str = ""  #: what may fail together with the sender
    holds_upgrade: bool = False  #: no node may use a feature that shard 0 has not recorded


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(PeerFrame)


def encode_peer_frame(frame: PeerFrame) -> bytes:
    """The bytes of one frame."""
    buffer = bytearray(_VERSION_BYTE)
    _encoder.encode_into(frame, buffer, 1)
    return cast(bytes, buffer)  # a frame is only read, and a large one not copied once more


def decode_peer_frame(data: bytes) -> PeerFrame:
    """Raise `PeerProtocolError` for anything that is not such a frame."""
    if not data or data[0] != VERSION:
        version = data[0] if data else "none"
        raise PeerProtocolError(f"a peer frame of version {version}, and this one is {VERSION}")
    try:
        return _decoder.decode(memoryview(data)[1:])
    except _UNDECODABLE as error:
        raise PeerProtocolError(str(error)) from error
