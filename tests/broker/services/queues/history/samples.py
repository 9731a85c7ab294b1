"""Builds and reads samples of the queue history."""

from broker.services.queues.history.tables import pack_table
from broker.services.queues.history.tiers import HistorySlice, HistoryTiers
from broker.wire.queue_history import QueueRow, QueueTable

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
QUEUE = 7


def row(ready: int = 0, published: int = 0) -> QueueRow:
    return QueueRow(1, published, 0, ready, 10 * ready, published, 0)


def sample(start_ms: int, ready: int = 0, published: int = 0) -> HistorySlice:
    rows = {QUEUE: row(ready, published)} if ready or published else {}
    return HistorySlice(start_ms, (QueueTable(), pack_table(rows, 1, 10)))


def read(history: HistoryTiers, since_ms: int, until_ms: int, step_ms: int) -> list[QueueRow]:
    return [QueueRow(*each) for each in history.read(1, QUEUE, range(since_ms, until_ms, step_ms))]
