"""Transfers messages between queues by republishing dead letters and moved messages.

1. The state machine numbers the transfer and emits `TransferStarted`.
2. The shard leader routes the message and sends it to each destination shard. It sends the message
   again after a timeout, a lost frame or a leader change at the destination.
3. Once every destination has confirmed, the leader proposes `Transferred`, which removes the
   message from the source shard.

A transfer is unroutable if no queue matches in the latest topology, or if the message is cycling
between queues without reaching a consumer. An unroutable dead letter is parked.

The shard leader sends a transfer as an `Enqueue` from session -(shard + 1), with the transfer
number as its seq and the lowest pending number as its floor. Each destination shard therefore
enqueues the message exactly once, regardless of leader changes and retries.

The state machine stores the pending transfers. This module tracks only which shards have received
them, so a new leader starts over. A window limits the number of transfers in progress.

Transfers from memory queues are sent only once, because their node may stop at any time and no
other node could retry them. An unroutable dead letter from a memory queue is discarded, whereas an
unroutable moved message returns to its queue.
"""

from dataclasses import dataclass, field
from functools import partial
from typing import Final

from broker.core.cluster.cluster import Cluster
from broker.core.metadata.topology import Topology
from broker.core.sessions.topology_reads import TopologyReads
from broker.core.shard.shard import Shard
from broker.protocol import MEMORY_SHARD, headers_of
from broker.services.queues.dead_letters import as_moved, dead_letter, is_cycling
from broker.services.queues.machine import QueueMachine
from broker.services.queues.metrics import QueueCounts
from broker.services.queues.places import QueueLocator
from broker.wire.commands import Enqueue, Transferred, encode
from broker.wire.plans import Place
from broker.wire.queues import Reason, Transfer

type Sends = dict[Place, Enqueue]


class TransferRoutes:
    """Routes transfers to their destination queues, using the local copy of the topology."""

    def __init__(self, topology: Topology, places: QueueLocator) -> None:
        self._topology, self._places = topology, places

    def commands_for(
        self, transfer: Transfer, message: Enqueue, *, session: int, seq: int, floor: int
    ) -> Sends | None:
        """Return a transfer's commands by destination, or {} if no queue matches.

        Return None if the message is cycling between queues without reaching a consumer.
        """
        if transfer.reason is Reason.MOVED:
            message = as_moved(message)
        elif is_cycling(message, transfer):
            return None
        else:
            message = dead_letter(message, transfer)
        key = message.routing_key if transfer.key is None else transfer.key
        targets = self._topology.route(
            transfer.vhost, transfer.exchange, key, partial(headers_of, message.payload)
        )
        return {
            place: Enqueue(
                session,
                seq,
                floor,
                tuple(queues),
                transfer.exchange,
                key,
                transfer.priority,
                message.options,
                message.payload,
            )
            for place, queues in self._places.group_by_place(targets or ()).items()
        }


BATCH_MAX = 1000


class MemoryTransfers:
    """Republishes the dead letters and moved messages of this node's in-memory queues."""

    def __init__(self, cluster: Cluster, routes: TransferRoutes) -> None:
        self._cluster, self._routes = cluster, routes
        self._queues = cluster.memory.machine[QueueMachine].view

    def run(self) -> None:
        """Send a batch of pending transfers, without waiting for confirmation."""
        transfers = self._queues.pending_transfers(0, BATCH_MAX)
        if not transfers:
            return
        if len(transfers) == BATCH_MAX:
            self._cluster.defer(self.run)
        done: list[int] = []
        back: list[int] = []
        for each in transfers:
            is_over = self._send(each) or each.reason is not Reason.MOVED
            (done if is_over else back).append(each.number)
        self._cluster.memory.submit(Transferred(tuple(done), tuple(back)))

    def _send(self, transfer: Transfer) -> bool:
        """Send a transfer without awaiting confirmation, and return whether any queue matched."""
        cluster = self._cluster
        message = cluster.memory.message(transfer.id)
        sends = self._routes.commands_for(transfer, message, session=0, seq=0, floor=0) or {}
        for place, enqueue in sends.items():
            if place == cluster.node:
                cluster.memory.submit(enqueue)
            elif isinstance(place, int):
                cluster.submit(place, encode(enqueue))
            elif (peer := cluster.peers.get(place)) is not None:
                peer.forward(MEMORY_SHARD, 0, encode(enqueue))
        if sends:
            cluster.counters.of(QueueCounts).count_arrived(transfer.reason)
        return bool(sends)


WINDOW: Final = 1024
"""Maximum number of transfers in progress per shard."""
WINDOW_BYTES: Final = 4 << 20
"""Maximum total size of the transfers in progress per shard.

A single transfer is sent even if it exceeds this size.
"""
SPAN_MAX: Final = 100_000
"""Maximum difference between a transfer number that is sent and the lowest pending number.

This bounds the state that destination shards keep to detect duplicate transfers.
"""
RETRY_CHECK_MS: Final = 300
RESEND_TIMEOUT_MS: Final = 1000
"""Timeout after which an unconfirmed transfer is resent."""


@dataclass(slots=True)
class _ActiveTransfer:
    """A transfer in progress."""

    transfer: Transfer
    sends: dict[Place, bytes] = field(default_factory=dict)
    """Encoded commands for the destinations that have not confirmed yet. If this is empty, no queue
    matched in the local topology, and the transfer is waiting for the latest topology.
    """
    size: int = 0
    sent_ms: int = 0
    arrived: set[Place] = field(default_factory=set)


@dataclass(slots=True)
class _Progress:
    """This leader's progress with a shard's transfers in the current term."""

    term: int
    started: int  #: highest transfer number sent
    size: int = 0  #: total bytes in progress
    under_way: dict[int, _ActiveTransfer] = field(default_factory=dict)
    misrouted: dict[int, None] = field(default_factory=dict)
    done: list[int] = field(default_factory=list)
    unroutable: list[int] = field(default_factory=list)


class TransferSender:
    """Republishes the dead letters and moved messages of the shards that this node leads."""

    def __init__(self, cluster: Cluster, routes: TransferRoutes, reads: TopologyReads) -> None:
        self._cluster, self._routes, self._reads = cluster, routes, reads
        self._by_shard: dict[int, _Progress] = {}
        self._changed: set[int] = set()  #: shards with transfers to start or complete
        self._again_ms = 0  #: time of the next retry check

    # --- events ---------------------------------------------------------------------------

    def enter_service(self, shard: Shard) -> None:
        """Start sending all pending transfers of a shard that this node now leads."""
        floor = shard.machine[QueueMachine].view.transfer_floor
        self._by_shard[shard.number] = _Progress(shard.raft.term, floor - 1)
        self._schedule_run(shard.number)

    def on_added(self, number: int) -> None:
        """Handle a new transfer on shard `number`, which this node leads."""
        self._schedule_run(number)

    def on_arrived(self, source: int, place: Place, numbers: list[int]) -> None:
        """Record that a destination has enqueued these transfers from shard `source`."""
        progress = self._by_shard.get(source)
        if progress is None:
            return
        for number in numbers:
            outgoing = progress.under_way.get(number)
            if outgoing is not None and outgoing.sends.pop(place, None) is not None:
                outgoing.arrived.add(place)
                self._finish(source, progress, number, outgoing)

    def on_misrouted(self, source: int, place: Place, numbers: list[int]) -> None:
        """Schedule transfers for rerouting, because their queue does not exist at `place`.

        Rerouting is deferred to `tick`. Otherwise transfers would bounce back and forth while a
        queue is still being created.
        """
        progress = self._by_shard.get(source)
        if progress is None:
            return
        for number in numbers:
            outgoing = progress.under_way.get(number)
            if outgoing is not None and place in outgoing.sends:
                progress.misrouted[number] = None

    def resync(self, place: int) -> None:
        """Resend all transfers for a destination after a leader change or lost frames."""
        for source, progress in self._by_shard.items():
            for number, outgoing in progress.under_way.items():
                if place in outgoing.sends:
                    self._send(source, number, outgoing, place)

    # --- sending --------------------------------------------------------------------------

    def _schedule_run(self, number: int) -> None:
        self._changed.add(number)
        self._cluster.defer(self._run)

    def _run(self) -> None:
        """Start as many transfers as the window allows, and log completed ones as `Transferred`."""
        changed, self._changed = self._changed, set()
        for number in sorted(changed):
            progress = self._by_shard.get(number)
            if progress is None:
                continue
            shard = self._shard_if_leader(number, progress)
            if shard is None:
                del self._by_shard[number]
                continue
            self._fill_window(shard, progress)
            if progress.done or progress.unroutable:
                shard.submit(Transferred(tuple(progress.done), tuple(progress.unroutable)))
                progress.done, progress.unroutable = [], []

    def tick(self) -> None:
        """Retry stalled transfers a few times per second."""
        if self._cluster.now_ms >= self._again_ms:
            self._again_ms = self._cluster.now_ms + RETRY_CHECK_MS
            self._retry_stalled()

    def _retry_stalled(self) -> None:
        """Resend transfers that timed out, and reroute those that were misrouted.

        This also drops the state of shards that this node no longer leads.
        """
        cluster = self._cluster
        for number, progress in list(self._by_shard.items()):
            shard = self._shard_if_leader(number, progress)
            if shard is None:
                del self._by_shard[number]
                continue
            for seq in progress.misrouted:
                self._reads.wait(partial(self._reroute, number, progress, seq))
            progress.misrouted.clear()
            for seq, outgoing in list(progress.under_way.items()):
                if cluster.now_ms - outgoing.sent_ms < RESEND_TIMEOUT_MS:
                    continue
                for place in tuple(outgoing.sends):
                    self._send(number, seq, outgoing, place)

    def _fill_window(self, shard: Shard, progress: _Progress) -> None:
        machine = shard.machine
        span = machine[QueueMachine].view.transfer_floor + SPAN_MAX
        while (room := WINDOW - len(progress.under_way)) > 0:
            transfers = machine[QueueMachine].view.pending_transfers(progress.started, room)
            for transfer in transfers:
                if progress.size >= WINDOW_BYTES or transfer.number >= span:
                    return
                progress.started = transfer.number
                self._start(shard, progress, transfer)
            if not transfers:
                return

    def _start(self, shard: Shard, progress: _Progress, transfer: Transfer) -> None:
        number, sends = transfer.number, self._route(shard, transfer)
        if sends is None:
            progress.unroutable.append(number)
            return
        outgoing = _ActiveTransfer(transfer)
        progress.under_way[number] = outgoing
        self._send_to_all(shard.number, progress, outgoing, sends)
        if not sends:
            self._reads.wait(partial(self._reroute, shard.number, progress, number))

    def _send_to_all(
        self, source: int, progress: _Progress, outgoing: _ActiveTransfer, sends: Sends
    ) -> None:
        outgoing.sends = {place: encode(enqueue) for place, enqueue in sends.items()}
        size = sum(map(len, outgoing.sends.values()))
        progress.size += size - outgoing.size
        outgoing.size = size
        for place in sends:
            self._send(source, outgoing.transfer.number, outgoing, place)

    def _send(self, source: int, number: int, outgoing: _ActiveTransfer, place: Place) -> None:
        """Send a transfer to the leader at `place`. If it is lost, `tick` resends it."""
        outgoing.sent_ms = self._cluster.now_ms
        if not self._cluster.send(place, outgoing.sends[place], -source - 1):
            self.on_arrived(source, place, [number])

    def _finish(
        self, source: int, progress: _Progress, number: int, outgoing: _ActiveTransfer
    ) -> None:
        """Mark a transfer as complete if all of its destinations have confirmed it."""
        if outgoing.sends:
            return
        del progress.under_way[number]
        progress.size -= outgoing.size
        if outgoing.arrived:
            progress.done.append(number)
            self._cluster.counters.of(QueueCounts).count_arrived(outgoing.transfer.reason)
        else:
            progress.unroutable.append(number)
        self._schedule_run(source)

    def _reroute(self, source: int, progress: _Progress, number: int) -> None:
        """Reroute a transfer with the latest topology, skipping confirmed destinations."""
        shard, outgoing = self._shard_if_leader(source, progress), progress.under_way.get(number)
        if shard is None or outgoing is None:
            return
        sends = self._route(shard, outgoing.transfer) or {}
        left = {place: sends[place] for place in sends if place not in outgoing.arrived}
        self._send_to_all(source, progress, outgoing, left)
        if not left:
            self._finish(source, progress, number, outgoing)

    def _shard_if_leader(self, number: int, progress: _Progress) -> Shard | None:
        """Return the shard if this node still leads it in the same term, otherwise None."""
        shard = self._cluster.shards.get(number)
        if shard is None or not shard.in_service or shard.raft.term != progress.term:
            return None
        return shard

    def _route(self, shard: Shard, transfer: Transfer) -> Sends | None:
        """Return a transfer's commands by destination; see `TransferRoutes.commands_for`."""
        return self._routes.commands_for(
            transfer,
            shard.message(transfer.id),
            session=-shard.number - 1,
            seq=transfer.number,
            floor=shard.machine[QueueMachine].view.transfer_floor,
        )
