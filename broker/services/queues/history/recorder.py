"""Records the queue history: leaders sample their shards, and every node collects all samples.

A shard is sampled only if one node led it throughout the interval, because the message counts are
incomplete otherwise. An election, a restart or a suspended process therefore leaves a gap.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from broker.core.metadata.records import QueueRecord
from broker.core.sessions.combined_status import NodeReport
from broker.core.sessions.service import Host
from broker.core.shard.shard import Shard
from broker.services.queues.history.tables import Row, pack_table, vhost_id
from broker.services.queues.history.tiers import HistorySlice, HistoryTiers
from broker.services.queues.machine import QueueMachine
from broker.services.queues.rates import Rates
from broker.wire.metadata import QueueFlag, is_temporary_queue
from broker.wire.queue_history import SAMPLE_MS, ClusterTotals, QueueRow, QueueTable, ShardSample

SAMPLES: Final = "queue samples"
"""Name of the peer query for the latest samples."""
COLLECT_AFTER_MS: Final = 3000
"""Delay between the end of an interval and the query, which allows for clocks that lag."""
QUEUES_PER_TICK: Final = 500
"""Number of sampled queues after which the remaining shards wait for the next tick."""

_EXCLUSIVE: Final = int(QueueFlag.EXCLUSIVE)
_AUTO_DELETE: Final = int(QueueFlag.AUTO_DELETE)
_DURABLE: Final = int(QueueFlag.DURABLE)


def is_temporary(record: QueueRecord) -> bool:
    """Return whether a queue is temporary, and therefore has no history."""
    return is_temporary_queue(
        durable=bool(record.flags & _DURABLE),
        exclusive=bool(record.flags & _EXCLUSIVE),
        auto_delete=bool(record.flags & _AUTO_DELETE),
    )


class HistoryRecorder:
    """Fills a node's copy of the queue history."""

    def __init__(self, host: Host, rates: Rates) -> None:
        self._cluster, self._ask_nodes, self._rates = host.cluster, host.ask_nodes, rates
        self.history = HistoryTiers(host.cluster.config.shards)
        self.on_recorded: Callable[[], None] = lambda: None
        self.samples: dict[int, ShardSample] = {}  #: the last interval of the shards led here
        self._start_ms = 0  #: start of the current interval
        self._terms: dict[int, int] = {}  #: the shards that this node led at that time
        self._unsampled: list[int] = []
        self._counts: dict[int, list[int]] = {}  #: the traffic of the last interval, by queue
        self._collected_ms = 0  #: end of the last interval whose samples were requested

    def tick(self) -> None:
        """Sample the shards if an interval has ended."""
        cluster = self._cluster
        start_ms = cluster.unix_ms - cluster.unix_ms % SAMPLE_MS
        if start_ms != self._start_ms:
            led = {n: each.raft.term for n, each in cluster.shards.items() if n and each.in_service}
            before = self._terms if start_ms == self._start_ms + SAMPLE_MS else {}
            self._unsampled = [number for number in led if before.get(number) == led[number]]
            self._start_ms, self._terms = start_ms, led
            self._counts, self.samples = self._rates.take_counts(), {}
        budget = QUEUES_PER_TICK
        while self._unsampled and budget > 0:
            shard = cluster.shards.get(self._unsampled.pop())
            if shard is not None and shard.in_service:
                budget -= self._sample(shard)
        if self._counts and not self._unsampled:
            self._counts = {}

    def collect(self) -> None:
        """Request the samples of all nodes if they are due. Called once a second."""
        end_ms = (self._cluster.unix_ms - COLLECT_AFTER_MS) // SAMPLE_MS * SAMPLE_MS
        if end_ms != self._collected_ms:
            self._collected_ms = end_ms
            self._ask_nodes(SAMPLES, lambda report: self._record(end_ms - SAMPLE_MS, report))

    def _sample(self, shard: Shard) -> int:
        """Sample a shard, and return the number of queues that have messages or traffic."""
        cluster, machine, counts = self._cluster, shard.machine, self._counts
        active = machine[QueueMachine].view.backlogs(counts)
        rows: dict[int, Row] = {}
        by_vhost: dict[str, list[Row]] = defaultdict(list)
        all_delivered = 0
        for id, ready, oldest_id in active:
            record = cluster.topology.queue_by_id(id)
            if record is None or is_temporary(record):
                continue
            published, delivered, acked = counts.get(id, (0, 0, 0))
            all_delivered += delivered
            age_ms = max(0, cluster.unix_ms - machine.waiting_since(oldest_id)) if oldest_id else 0
            rows[id] = 1, published, acked, ready, age_ms // 100, published, acked
            by_vhost[record.vhost].append(rows[id])
        self.samples[shard.number] = ShardSample(
            self._start_ms - SAMPLE_MS,
            pack_table(rows, 1, self.history.rows_max),
            {vhost: _total(each) for vhost, each in by_vhost.items()},
            all_delivered,
        )
        return len(active)

    def _record(self, start_ms: int, report: NodeReport) -> None:
        history = self.history
        samples = {n: each for n, each in report.samples.items() if each.start_ms == start_ms}
        if not samples:
            return
        tables = [
            samples[number].queues if number in samples else QueueTable()
            for number in range(1, history.shards)
        ]
        by_vhost, totals = QueueTable(), None  # a sum without one of the shards would be too low
        if len(samples) == len(tables):
            by_vhost = pack_table(_vhost_totals(samples.values()), 1, history.rows_max)
            totals = _cluster_totals(list(samples.values()))
        history.add(HistorySlice(start_ms, (by_vhost, *tables), totals))
        self.on_recorded()


def _total(rows: Sequence[Row]) -> QueueRow:
    """Combine the rows of different queues in the same sample."""
    _, published, acked, ready, ages, _, _ = zip(*rows, strict=True)
    traffic = sum(published), sum(acked)
    return QueueRow(1, *traffic, sum(ready), max(ages), *traffic)


def _cluster_totals(samples: Sequence[ShardSample]) -> ClusterTotals:
    total = _total([QueueRow(), *(row for each in samples for row in each.totals.values())])
    reported = [each.delivered for each in samples if each.delivered is not None]
    delivered = sum(reported) if len(reported) == len(samples) else None
    return ClusterTotals(total.published, delivered, total.acked, total.ready_max)


def _vhost_totals(samples: Iterable[ShardSample]) -> Mapping[int, Row]:
    by_vhost: dict[str, list[Row]] = defaultdict(list)
    for sample in samples:
        for vhost, row in sample.totals.items():
            by_vhost[vhost].append(row)
    return {vhost_id(vhost): _total(rows) for vhost, rows in by_vhost.items()}
