"""Transfers a snapshot from a shard's leader to a replica that is too far behind to use the log.

A snapshot is needed when the leader has compacted the next entry that the replica needs.

1. The leader offers the snapshot in a `SnapshotRequest`. The replica records the request but
   doesn't pass it to Raft yet.
2. The replica fetches the checkpoint's message bodies with `PullBodies` requests, and writes each
   part to disk together with its progress.
3. It fetches the chunks of the checkpoint with `PullState` requests and writes them to disk.
4. It passes the request to Raft, installs the snapshot in one transaction and sends the leader an
   `AppendReply`.

The replica pulls each part, so the leader keeps no state and a lost part is simply requested again.

Only the bodies of messages that still exist on the sender are transferred; any later leader has the
removal of the other messages in its log. A removed message never comes back under the same ID, so
received bodies remain valid under any leader and any later checkpoint.
"""

from dataclasses import dataclass, field
from itertools import pairwise

import msgspec

from broker.wire.commands import last_id
from broker.wire.peers import Bodies, PullBodies, PullState, State
from raftlog.messages import Snapshot, SnapshotRequest
from raftlog.storage import GroupStorage
from raftlog.write import GroupWrite, Mark

PROGRESS_INDEX = (1 << 64) - 1
"""Reserved checkpoint index under which a transfer's `Progress` is stored, as chunk 0."""


class Progress(msgspec.Struct, frozen=True, array_like=True):
    """The progress of a snapshot transfer, stored on disk so that the transfer can resume.

    Message bodies have been received up to ID `to`. The stored chunks belong to checkpoint `index`
    from node `giver`. Bodies stay on disk if the transfer is abandoned, because only the bodies of
    removed messages are deleted.
    """

    to: int = 0
    index: int = 0
    giver: str = ""


_encode = msgspec.msgpack.encode
_decode = msgspec.msgpack.Decoder(Progress).decode


def saved_progress(storage: GroupStorage) -> Progress:
    """Return the progress of an earlier transfer, or an empty `Progress` if there was none."""
    if not storage.chunks_of(PROGRESS_INDEX):
        return Progress()
    return _decode(storage.chunk(0, PROGRESS_INDEX))


@dataclass(slots=True)
class IncomingSnapshot:
    """The state of a snapshot that this node is receiving for one shard.

    A part counts as received once it is included in a disk write.
    """

    group: int
    storage: GroupStorage
    giver: str  #: the node to pull from, which sent the latest request
    request: SnapshotRequest  #: the latest request
    index: int  #: index of the checkpoint to fetch
    to: int  #: bodies up to this ID have been received
    chunks: int  #: number of consecutive state chunks received
    mark: Mark | None = None  #: the checkpoint's metadata, once received
    part: Bodies | State | None = None  #: a received part that is waiting to be written
    stepped: bool = False  #: the request was passed to Raft, which will install the snapshot
    asked_ms: int | None = None  #: when the outstanding pull was sent
    heard_ms: int = field(default=0)  #: when the last part or offer arrived
    _chunk_bytes: int | None = None  #: size of the first state chunk, once it has been read

    @classmethod
    def begin(
        cls, group: int, giver: str, request: SnapshotRequest, storage: GroupStorage, now_ms: int
    ) -> IncomingSnapshot:
        """Start a transfer, or resume one that a restart or a leader change interrupted."""
        progress, index = saved_progress(storage), request.snapshot.index
        same = (progress.index, progress.giver) == (index, giver)
        chunks = storage.chunks_of(index) if same else 0
        return cls(
            group,
            storage,
            giver,
            request,
            index,
            progress.to,
            chunks,
            heard_ms=now_ms,
        )

    # --- offers ---------------------------------------------------------------------------

    def handle_offer(self, giver: str, request: SnapshotRequest, now_ms: int) -> None:
        """Process a leader's offer of a snapshot, switching to that snapshot if it is newer.

        A repeated offer only keeps the transfer from timing out.
        """
        self.heard_ms = now_ms
        if request.term < self.request.term:
            return
        if giver != self.giver:
            self.giver = giver
            self._switch_checkpoint(request.snapshot.index)
        elif request.snapshot.index > self.index:
            self._switch_checkpoint(request.snapshot.index)
        self.request = request

    def _switch_checkpoint(self, index: int) -> None:
        """Switch to another checkpoint or sender. The state is fetched again; bodies are kept."""
        self.index, self.chunks, self.mark, self.asked_ms = index, 0, None, None
        self._chunk_bytes = None
        if isinstance(self.part, State):
            self.part = None

    # --- pulling parts --------------------------------------------------------------------

    @property
    def needs_bodies(self) -> bool:
        return self.to < last_id(self.index)

    @property
    def is_complete(self) -> bool:
        """Whether all parts are on disk or included in a write."""
        return not self.needs_bodies and self.mark is not None and self.chunks == self.mark.chunks

    @property
    def snapshot(self) -> Snapshot:
        """Raft metadata for the incoming checkpoint. Until that is known, the offer is used."""
        mark = self.mark
        if mark is None:
            return self.request.snapshot
        return Snapshot(mark.index, mark.term, mark.membership)

    def state_bytes(self) -> int:
        """Estimate the size of the state. Its first chunk must be on disk."""
        if self._chunk_bytes is None:
            self._chunk_bytes = len(self.storage.chunk(0, self.index))
        return self.chunks * self._chunk_bytes

    def pull(self) -> PullBodies | PullState:
        """Return the request for the next part."""
        if self.needs_bodies:
            return PullBodies(self.group, self.storage.incarnation, self.index, self.to)
        return PullState(self.group, self.storage.incarnation, self.index, self.chunks)

    def accept_part(self, part: Bodies | State, now_ms: int) -> bool:
        """Accept a part. Return False if it is not the one that was requested."""
        if self.part is not None or self.asked_ms is None:
            return False
        fits = self._take_bodies(part) if isinstance(part, Bodies) else self._take_state(part)
        if fits:
            self.heard_ms, self.asked_ms = now_ms, None
        return fits

    def _take_bodies(self, part: Bodies) -> bool:
        if not self.needs_bodies or (part.index, part.after) != (self.index, self.to):
            return False
        ids = [part.after, *(id for id, _ in part.bodies)]
        ascending = all(low < high for low, high in pairwise(ids))
        if not ascending or not max(ids[-1], part.after + 1) <= part.to <= last_id(self.index):
            return False
        self.part = part
        return True

    def _take_state(self, part: State) -> bool:
        if self.needs_bodies or part.number != self.chunks or not part.index:
            return False
        mark = Mark(part.index, part.term, part.membership, part.chunks)
        if part.index != self.index:
            self._switch_checkpoint(part.index)
        elif part.data:
            self.part = part
        elif part.number < part.chunks:
            return False
        self.mark = mark
        return True

    # --- writing --------------------------------------------------------------------------

    def write(self) -> GroupWrite:
        """Return a write that contains the pending part and the updated progress."""
        part, self.part = self.part, None
        assert part is not None
        if isinstance(part, Bodies):
            self.to = part.to
            return GroupWrite(self.group, bodies=part.bodies, chunks=(self._progress(),))
        self.chunks += 1
        chunk = part.index, part.number, part.data
        return GroupWrite(self.group, chunks=(chunk, self._progress()))

    def _progress(self) -> tuple[int, int, bytes]:
        index = self.index if self.chunks else 0
        return PROGRESS_INDEX, 0, _encode(Progress(self.to, index, self.giver if index else ""))


def empty_progress_chunk() -> tuple[int, int, bytes]:
    """Return an empty `Progress` chunk, which resets the transfer state when it is written.

    The chunk is written together with the snapshot.
    """
    return PROGRESS_INDEX, 0, _encode(Progress())
