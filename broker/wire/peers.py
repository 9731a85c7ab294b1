"""Protocol between nodes.

A node sends at most one frame to each peer in each phase of a loop iteration. A frame consists of
the byte 0x01 and a msgpack array: [cluster, sender, boot, number, topology, address, [record,
...]].

Frames from one node to another are numbered consecutively, so a gap shows that records were lost.
The receiver then makes its own clients resend the operations whose responses may have been lost. It
also sends `Lost`, so that the sender's clients resend the requests that the frame contained.
Nothing is ever queued for an unreachable peer.

Snapshot chunks (`Bodies`, `State`) are sent in separate frames with number 0, over separate
connections, so that they do not delay other traffic. A lost chunk is requested again.
"""

from enum import StrEnum
from typing import Any, cast

import msgspec

from broker.wire.pressure import PressureReport, ShardSize
from raftlog.messages import Entry, Membership

VERSION = 1
_VERSION_BYTE = bytes([VERSION])
_UNDECODABLE = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)


class PeerProtocolError(ValueError):
    """The data is not a valid peer frame of this protocol version."""


class Record(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Base class of the records in a peer frame."""


class TermStart(msgspec.Struct, frozen=True, array_like=True):
    """The committed entry with which a leader began its term."""

    term: int
    index: int
    checksum: int = 0  #: of the next entry of the term, which has a timestamp; 0: unknown


class RaftRecord(Record, frozen=True, tag=1):
    """A message of a Raft group, encoded by `raftlog.messages`."""

    group: int
    incarnation: int
    message: memoryview  #: a view into the received frame
    terms: tuple[TermStart, ...] = ()  #: see `broker.core.cluster.fork_check`


class Forward(Record, frozen=True, tag=2):
    """Commands from the sender's clients, for a shard that the receiver leads or hosts."""

    shard: int
    commands: list[tuple[int, bytes]]  #: (session, command); session 0: the sender itself


class ConfirmRecord(Record, frozen=True, tag=3):
    """Confirms operations that completed without a result. `index` is their log entry."""

    shard: int
    index: int
    sessions: list[tuple[int, list[int]]]  #: (session, seqs)


class ReplyRecord(Record, frozen=True, tag=4):
    """The result of one operation."""

    shard: int
    index: int
    session: int
    seq: int
    value: Any


class RefuseRecord(Record, frozen=True, tag=5):
    """The rejection of one operation."""

    shard: int
    index: int
    session: int
    seq: int
    code: int
    text: str


class MisroutedRecord(Record, frozen=True, tag=6):
    """Reports that an operation's queue is not on this shard, so it must be rerouted."""

    shard: int
    session: int
    seq: int


class Relay(Record, frozen=True, tag=7):
    """Encoded responses for a client that is connected to the receiver.

    `epoch` is the session's epoch as known to the sender. If the session has since moved to another
    node and back to the receiver, the responses are stale, because the session may have settled the
    messages in them through the other node.
    """

    session: int
    answers: list[bytes]
    epoch: int = 0


class Leads(Record, frozen=True, tag=8):
    """Announces the shards that the sender leads and serves, with their Raft terms."""

    shards: list[tuple[int, int]]  #: (shard, term)
    leaving: bool = False  #: the sender is shutting down, so do not transfer leadership to it
    unix_ms: int = 0  #: the sender's wall clock; 0: not sent
    passes_on: bool = False  #: the sender supports `Detour`
    unheard: list[str] = []  #: nodes from which the sender receives nothing directly
    busy_ms: int = 0  #: how long the sender may be silent during a long-running step
    stopped: str = ""  #: why the sender is stopping; set in its last message
    write_us: int = 0  #: the sender's disk write latency; 0: unknown
    is_slow: bool = False  #: its disk is far slower than its peers', so it should not lead
    is_stalled: bool = False  #: the sender is out of all groups: a write hangs, or it is full
    crowded: bool = False  #: the sender is in a reconnect storm, so grace periods are suspended
    pressure: PressureReport = PressureReport()
    plans_rebuild: bool = False  #: the sender is about to stop in order to be rebuilt


class Lost(Record, frozen=True, tag=9):
    """Reports that frames from the receiver did not reach the sender."""


class PeerRequest(Record, frozen=True, tag=10):
    """A read-only request for a peer's view of the cluster."""

    number: int
    what: str
    queue: tuple[str, str] | None = None  #: (vhost, name) of the only queue to count; None: all
    having: str = ""  #: a `QueueContent`; queues without it need not be counted


class PeerResponse(Record, frozen=True, tag=11):
    """The response to `PeerRequest`, as plain data."""

    number: int
    value: Any


class GroupRecord(Record, frozen=True):
    """Base class of the records that refer to a Raft group's state as of a given log entry."""

    group: int
    incarnation: int
    index: int


class PullBodies(GroupRecord, frozen=True, tag=12):
    """Request the message bodies with ids above `after`, up to the entry at `index`."""

    after: int


class Bodies(GroupRecord, frozen=True, tag=13):
    """The response to `PullBodies`: all live bodies with ids above `after` and up to `to`.

    `index` and `after` are copied from the request.
    """

    after: int
    to: int
    bodies: list[tuple[int, bytes]]  #: (message id, its encoded `Enqueue`), ids ascending


class PullState(GroupRecord, frozen=True, tag=14):
    """Request a chunk of the receiver's checkpoint at `index`."""

    number: int


class State(GroupRecord, frozen=True, tag=15):
    """The response to `PullState`: chunk `number` of the checkpoint at `index`.

    If `index` differs from the request, it identifies the sender's current checkpoint (0 if there
    is none) and `data` is empty. `data` is also empty if `number` is past the last chunk.
    """

    term: int
    membership: Membership
    chunks: int
    number: int
    data: bytes


class StateHash(GroupRecord, frozen=True, tag=20):
    """The hash of the sender's replica state after an entry."""

    format: int  #: hash format; hashes in different formats are not compared
    hash: bytes


class EntryPull(Record, frozen=True, tag=21):
    """Request copies of log entries and message bodies to repair the sender's data directory."""

    number: int
    group: int
    incarnation: int
    entries: list[int]  #: indexes
    bodies: list[int]  #: message ids


class EntryPart(Record, frozen=True, tag=22):
    """The response to `EntryPull`: the requested data that the sender has, truncated if large."""

    number: int
    group: int
    entries: list[Entry]
    bodies: list[tuple[int, bytes]]  #: (message id, body)


class Question(Record, frozen=True, tag=23):
    """A client's query about a shard that the receiver leads or hosts.

    Queries are read-only, so the sender can safely retry until it receives a response.
    """

    number: int
    shard: int
    kind: str
    data: bytes  #: msgpack; the schema depends on `kind`


class Answered(Record, frozen=True, tag=24):
    """The response to `Question`."""

    number: int
    code: int  #: error code; 0: success
    data: bytes  #: the result as msgpack, or the error message as UTF-8


class Groups(Record, frozen=True, tag=16):
    """Lists the members of each Raft group that the sender leads.

    Each group is given as (shard, term, version, voters, learners). `version` is the membership
    version that the group has reached, or 0 while the group is still reconfiguring.
    """

    groups: list[tuple[int, int, int, list[int], list[int]]]
    #: for each shard, the members that store all that was committed at the previous announcement
    caught_up: dict[int, list[int]] = {}
    #: the new and the old voters of each shard in a joint configuration
    joint: dict[int, tuple[tuple[int, ...], ...]] = {}
    sizes: dict[int, ShardSize] = {}  #: by shard, once estimated
    terms: dict[int, tuple[TermStart, ...]] = {}  #: by shard; only sent to a node that stands aside


class Cause(StrEnum):
    """Why a node needs a new data directory."""

    EMPTY = "empty"
    REPLACED = "replaced"  #: the directory belongs to an earlier incarnation
    DAMAGED = "damaged"
    OUTDATED = "outdated"  #: the directory is an old copy of the current one
    REQUESTED = "requested"  #: by `raftmq node rebuild`
    FULL = "full"  #: the node stands aside, and its outdated data leaves no space to catch up


class RebuildRequest(msgspec.Struct, frozen=True, array_like=True):
    """A stopped node's request for a new incarnation."""

    cause: Cause
    disk: bytes  #: the disk id of the directory that the node will create if this is granted
    old_disk: bytes = b""  #: the disk id of the directory that it will set aside


class Change(Record, frozen=True, tag=17):
    """An operator's request for a membership change. It is retried until a response arrives."""

    number: int
    #: add, promote, remove, drain, undrain, transfer, rebalance, finalize, rebuild or replicas
    kind: str
    node: str
    host: str = ""
    port: int = 0
    shards: tuple[int, ...] = ()  #: for transfer only; (): all shards that the node hosts
    rebuild: RebuildRequest | None = None
    replicas: int = 0  #: the new replication factor
    promote: bool = False  #: for add only; see `NodeAdd.promote`


class Changed(Record, frozen=True, tag=18):
    """The response to `Change`: code 0 on success, otherwise an error code and message."""

    number: int
    code: int
    text: str
    is_routine: bool = False  #: the rejected rebuild will be granted without an operator


class Dismissed(Record, frozen=True, tag=19):
    """Orders the receiver to exit with this code, because it is not a member of the cluster.

    A receiver whose disk id differs from `disk` keeps running, because the record is meant for
    another node that used the same name.
    """

    code: int
    text: str
    disk: bytes = b""


class TransferAnswers(Record, frozen=True, tag=25):
    """The outcome of message transfers, sent to the leader of the shard that they came from."""

    source: int  #: source shard
    shard: int  #: destination shard
    seqs: list[int]  #: transfer numbers
    misrouted: list[int]  #: transfers whose queue is not on that shard and that must be rerouted


class Detour(Record, frozen=True, tag=26):
    """A frame that is relayed through another node because its target is not directly reachable.

    The receiver forwards the frame, unless the receiver is the target.
    """

    target: str
    frame: bytes


_ClientRecord = (
    ConfirmRecord
    | ReplyRecord
    | RefuseRecord
    | MisroutedRecord
    | Relay
    | Question
    | Answered
    | TransferAnswers
)
_NodeRecord = (
    Leads | Lost | PeerRequest | PeerResponse | Groups | Change | Changed | Dismissed | Detour
)
_CopyRecord = PullBodies | Bodies | PullState | State | StateHash | EntryPull | EntryPart
AnyRecord = RaftRecord | Forward | _ClientRecord | _NodeRecord | _CopyRecord


class PeerFrame(msgspec.Struct, frozen=True, array_like=True):
    """A frame from one node to another."""

    cluster: bytes
    sender: str
    boot: int
    number: int  #: 0: a snapshot chunk, which is not numbered
    topology: int  #: the sender's applied index on the metadata shard
    address: str  #: host:port where the sender serves clients
    records: list[AnyRecord]
    disk: bytes = b""  #: the sender's disk id; see `GroupStore.disk_id`
    endpoint: str = ""  #: host:port where the other nodes reach the sender
    target_disk: bytes = b""  #: the receiver's disk id according to the metadata shard
    target: str = ""  #: the receiver's name, because another node may have taken over its address
    features: int = 1  #: the sender's feature level; see `broker.wire.features`
    page: str = ""  #: host:port of the sender's dashboard
    zone: str = ""  #: the sender's failure domain
    #: Whether the sender is holding back an upgrade. If so, no node may use a feature that the
    #: metadata shard has not recorded.
    holds_upgrade: bool = False
    incarnation: int = 0  #: the sender's; see `NodeRecord.incarnation`
    no_auto_repair: bool = False  #: the sender has this setting
    writes: int | None = None  #: the sender's write count; see `broker.core.cluster.write_counts`
    target_writes: int = 0  #: the highest write count that `target_disk` has reported
    fork: str = ""  #: the evidence, if the sender's log contradicts that of a leader
    founding_factor: int = 0  #: the replication factor in the sender's cluster identity
    dialed: tuple[str, int] | None = None  #: the (host, port) to which the sender sent the frame
    #: whether the sending process has received a frame that was sent to `endpoint`; None: unknown
    is_reached: bool | None = None


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(PeerFrame)


def encode_peer_frame(frame: PeerFrame) -> bytes:
    """Encode a peer frame, prefixed with the version byte."""
    buffer = bytearray(_VERSION_BYTE)
    _encoder.encode_into(frame, buffer, 1)
    return cast(bytes, buffer)  # frames are never mutated, so avoid copying a large frame


def decode_peer_frame(data: bytes) -> PeerFrame:
    """Decode a peer frame. Raise `PeerProtocolError` if the data is invalid."""
    if not data or data[0] != VERSION:
        version = data[0] if data else "none"
        raise PeerProtocolError(f"unsupported peer frame version {version}; expected {VERSION}")
    try:
        return _decoder.decode(memoryview(data)[1:])
    except _UNDECODABLE as error:
        raise PeerProtocolError(str(error)) from error
