"""Receives snapshots: pulls their parts from leaders, writes them and installs the result."""

from dataclasses import dataclass

from msgspec.structs import replace

from broker.core.cluster.cluster import Cluster
from broker.core.cluster.peers import RemoteNode
from broker.core.cluster.snapshots.incoming_snapshot import IncomingSnapshot, empty_progress_chunk
from broker.core.cluster.space_quorum import is_covered
from broker.core.shard.machine import FORMAT, format_of
from broker.core.shard.shard import Shard
from broker.wire.peers import Bodies, State
from raftlog.messages import SnapshotRequest
from raftlog.record import body_disk_bytes
from raftlog.write import GroupWrite

CONCURRENT_TRANSFERS_MAX = 2
RETRY_MS = 1000
SILENCE_MS = 30_000
"""Time without a part or an offer after which a transfer is abandoned. Its data stays on disk."""
BURST_MS = 250
"""Capacity of the `TokenBucket`, as a time at its rate."""


class SnapshotReceiver:
    """Manages the snapshot transfers to this node, at most one per group."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._transfers: dict[int, IncomingSnapshot] = {}
        self._allowance = TokenBucket(cluster.config.snapshot_bytes_per_s, cluster.now_ms)

    # --- input ----------------------------------------------------------------------------

    def handle_offer(self, peer: RemoteNode, shard: Shard, request: SnapshotRequest) -> None:
        """Process a snapshot offer. It goes directly to Raft if no data needs to be fetched."""
        snapshot, raft = request.snapshot, shard.raft
        if request.term < raft.term or snapshot.index == 0 or not raft.needs_snapshot(snapshot):
            raft.step(request)
            return
        cluster, number = self._cluster, shard.number
        transfer = self._transfer(shard)
        if transfer is None:
            transfer = IncomingSnapshot.begin(
                number, peer.node, request, shard.storage, cluster.now_ms
            )
            self._transfers[number] = transfer
            cluster.log(
                f"node {cluster.node} is receiving a snapshot of shard {number} at index "
                f"{snapshot.index} from node {peer.node}"
            )
        elif not transfer.stepped:
            transfer.handle_offer(peer.node, request, cluster.now_ms)
        shard.receiving = transfer.giver
        self._pull()

    def handle_bodies(self, peer: RemoteNode, record: Bodies) -> None:
        """Process the response to `PullBodies`."""
        self._handle_part(peer, record, sum([len(body) for _, body in record.bodies]))

    def handle_state(self, peer: RemoteNode, record: State) -> None:
        """Process the response to `PullState`."""
        self._handle_part(peer, record, len(record.data))

    def _handle_part(self, peer: RemoteNode, record: Bodies | State, size: int) -> None:
        transfer = self._transfers.get(record.group)
        if transfer is None or transfer.giver != peer.node:
            return
        if isinstance(record, State) and not record.number and format_of(record.data) > FORMAT:
            format = format_of(record.data)
            shard = self._cluster.shards[record.group]
            self._cancel(
                shard,
                f"it has format {format}, but this version only supports formats up to {FORMAT}",
            )
            return
        bodies = record.bodies if isinstance(record, Bodies) else ()
        page_bytes = self._cluster.shards[0].storage.page_bytes
        stored = max(size, sum([body_disk_bytes(len(body), page_bytes) for _, body in bodies]))
        if self._cluster.is_out or not self._cluster.pressure.budget.take(record.group, stored):
            return
        if transfer.accept_part(record, self._cluster.now_ms):
            self._allowance.take(size)
            self._cluster.counters.snapshot_bytes_received += size

    def tick(self) -> None:
        """Request parts, retry lost requests, and cancel obsolete or stalled transfers."""
        now_ms = self._cluster.now_ms
        self._allowance.fill(now_ms)
        for number, transfer in list(self._transfers.items()):
            shard = self._cluster.shards.get(number)
            if shard is None or self._transfer(shard) is None:
                self._transfers.pop(number, None)
            elif transfer.stepped:
                continue
            elif self._cluster.pressure.report.is_aside:
                self._cancel(shard, "the node stands aside")
            elif not shard.raft.needs_snapshot(transfer.snapshot):
                self._cancel(shard, "the replica has caught up from the log")
            elif now_ms - transfer.heard_ms > SILENCE_MS:
                self._cancel(shard, f"node {transfer.giver} has stopped sending")
            elif transfer.asked_ms is not None and now_ms - transfer.asked_ms >= RETRY_MS:
                transfer.asked_ms = None
        self._pull()

    def _transfer(self, shard: Shard) -> IncomingSnapshot | None:
        """Return the shard's current transfer, or None.

        A transfer that belonged to an earlier local replica is discarded, because its data was
        dropped.
        """
        transfer = self._transfers.get(shard.number)
        if transfer is not None and transfer.storage is not shard.storage:
            del self._transfers[shard.number]
            return None
        return transfer

    def _cancel(self, shard: Shard, why: str) -> None:
        cluster = self._cluster
        del self._transfers[shard.number]
        shard.receiving = ""
        cluster.log(
            f"node {cluster.node} canceled the snapshot transfer of shard {shard.number}: {why}"
        )

    def _pull(self) -> None:
        """Request the next parts, within the concurrency and rate limits."""
        cluster, active = self._cluster, 0
        for number in sorted(self._transfers):
            transfer = self._transfers[number]
            if transfer.is_complete:
                continue
            peer = cluster.peers.get(transfer.giver)
            if peer is None or not cluster.is_reachable(peer):
                continue
            active += 1
            if active > CONCURRENT_TRANSFERS_MAX or not self._allowance.left:
                return
            if transfer.asked_ms is None and transfer.part is None:
                transfer.asked_ms = cluster.now_ms
                peer.records.append(transfer.pull())

    # --- loop iteration -------------------------------------------------------------------

    def has_work(self) -> bool:
        """Return whether a part is waiting to be written."""
        transfers = self._transfers  # almost always empty, and this runs in every iteration
        return bool(transfers) and any(each.part is not None for each in transfers.values())

    def write(self, shard: Shard, *, installs: bool) -> GroupWrite | None:
        """Return the snapshot data to include in a shard's next disk write, or None.

        `installs` means that Raft's `Ready` for the shard contains the snapshot, so this write
        completes the transfer.
        """
        transfer = self._transfer(shard)
        if transfer is None:
            return None
        if installs:
            return GroupWrite(shard.number, chunks=(empty_progress_chunk(),))
        if transfer.part is None:
            return None
        if transfer.stepped or not shard.raft.needs_snapshot(transfer.snapshot):
            transfer.part = None
            return None
        return transfer.write()

    def pull(self) -> None:
        """Request the next parts while the previous ones are being written."""
        if self._transfers:
            self._pull()

    def submit_completed(self) -> None:
        """Pass completed snapshots to Raft. Call this when all writes are on disk."""
        if not self._transfers:
            return
        for number, transfer in list(self._transfers.items()):
            shard = self._cluster.shards.get(number)
            if (
                shard is None
                or transfer.stepped
                or not transfer.is_complete
                or transfer.part is not None
            ):
                continue
            if self._transfer(shard) is None:
                continue
            # The leader of the newer term will send its own offer if necessary.
            if transfer.request.term < shard.raft.term:
                continue
            state_bytes = transfer.state_bytes()
            budget = self._cluster.pressure.budget
            if state_bytes > budget.snapshot_bytes and is_covered(self._cluster):
                budget.refuse(number)
                continue
            transfer.stepped = shard.raft.needs_snapshot(transfer.snapshot)
            shard.raft.step(replace(transfer.request, snapshot=transfer.snapshot))

    def finish_install(self, shard: Shard) -> None:
        """Complete a transfer after the snapshot has replaced the group's log and state."""
        cluster = self._cluster
        shard.receiving = ""
        cluster.counters.snapshots_received += 1
        if self._transfers.pop(shard.number, None) is not None:
            cluster.log(
                f"node {cluster.node} installed a snapshot of shard {shard.number} at index "
                f"{shard.raft.commit}"
            )


@dataclass(slots=True)
class TokenBucket:
    """A token bucket with one token per byte. It can go negative, which delays the next part."""

    bytes_per_s: int
    now_ms: int
    bytes: float = 0.0

    def fill(self, now_ms: int) -> None:
        """Refill the bucket for the time that has passed."""
        more = (now_ms - self.now_ms) * self.bytes_per_s / 1000
        self.bytes = min(self.bytes + more, self.bytes_per_s * BURST_MS / 1000)
        self.now_ms = now_ms

    def take(self, size: int) -> None:
        """Deduct received bytes from the bucket."""
        self.bytes -= size

    @property
    def left(self) -> bool:
        return self.bytes > 0
