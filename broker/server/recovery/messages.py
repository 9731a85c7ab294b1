"""The requests that `raftmq node recover --in-place` sends to peer ports, and their responses.

The command repeats a request until it has a response that is not `is_pending`.
"""

from typing import Final

import msgspec

from broker.core.cluster.backup import BackupRequest
from broker.core.cluster.members.identity import ClusterIdentity
from raftlog.messages import Membership

RECOVERY_BYTE: Final = b"R"
"""First byte of these frames. Like `JOIN_BYTE`, it is not a protocol version."""
CHUNK_BYTES: Final = 512 << 10
"""Maximum amount of backup data per frame."""


class Survey(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Return a `NodeReport`."""


class HoldNode(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Leave the cluster, obey only this attempt from now on, and return a `NodeReport`."""

    cluster: bytes  #: as surveyed


class Read(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Return a chunk of an encoded `BackupAnswer`. The last is shorter than `CHUNK_BYTES`."""

    shard: int
    request: BackupRequest
    offset: int


class Write(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Store a chunk of the backup file."""

    offset: int
    data: bytes


class Prepare(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Restore the backup file beside the current data."""

    charter: ClusterIdentity  #: of the new cluster


class Commit(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Switch to the prepared data, and respond once the node runs with it."""


class Release(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Discard this attempt's files, and continue with the current data."""


Step = Survey | HoldNode | Read | Write | Prepare | Commit | Release


class Request(msgspec.Struct, frozen=True, array_like=True):
    node: str  #: the recipient
    attempt: bytes  #: the ID that the new cluster will have
    number: int
    step: Step


class ReplicaReport(msgspec.Struct, frozen=True, array_like=True):
    """The end of one replica's log."""

    node: str
    term: int  #: of the last entry
    last: int
    commit: int  #: highest index that this replica knows to be committed
    written_ms: int  #: time of the last timestamped entry, or 0
    membership: Membership


class NodeReport(msgspec.Struct, frozen=True, array_like=True):
    """The contents of a node's data directory."""

    version: str
    charter: ClusterIdentity | None = None  #: with the current nodes; None: no readable data
    replicas: dict[int, ReplicaReport] = {}  #: by shard
    can_vote: bool = False
    is_held: bool = False
    prepared: bytes = b""  #: the attempt whose data awaits a `Commit`
    sees_probe: bool = False  #: see `probe_file`
    configured: tuple[tuple[str, str, int], ...] = ()  #: the nodes in its settings

    @property
    def cluster(self) -> bytes:
        return self.charter.cluster if self.charter is not None else b""


class Response(msgspec.Struct, frozen=True, array_like=True):
    number: int
    is_pending: bool = False
    error: str = ""
    report: NodeReport | None = None
    data: bytes = b""


def encode_recovery(message: Request | Response) -> bytes:
    return RECOVERY_BYTE + msgspec.msgpack.encode(message)


def decode_request(frame: bytes) -> Request | None:
    """Return the request in a frame, or None if the frame is anything else."""
    if frame[:1] != RECOVERY_BYTE:
        return None
    try:
        return msgspec.msgpack.decode(frame[1:], type=Request)
    except msgspec.DecodeError:
        return None


def decode_response(frame: bytes) -> Response | None:
    """Return the response in a frame, or None if the frame is malformed."""
    try:
        return msgspec.msgpack.decode(frame[1:], type=Response)
    except msgspec.DecodeError:
        return None
