"""Tests for the cache statistics that a session periodically reports to its node."""

from collections import Counter
from typing import Any

from broker.client.cache.coherence import REPORT_INTERVAL_MS, CacheStatsReporter
from broker.protocol import TellCopies
from broker.wire.cache import CLIENT_COUNTERS
from tests.broker.client.cache.cache_harness import CacheHarness


class ReportHarness(CacheHarness):
    """A `CacheHarness` that also reports statistics."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.telling = CacheStatsReporter(self.sender, self.part)

    def sent_reports(self, after_ms: int = 0) -> list[dict[str, int]]:
        self.now_ms += after_ms
        self.sender.take(0)
        self.telling.finish_turn(True)
        return [op.counts for op in self.sender.take(0) if isinstance(op, TellCopies)]


def test_reports_are_periodic_and_contain_only_deltas() -> None:
    scene = ReportHarness()
    scene.shared()
    scene.table.counts.hits = 7
    assert scene.sent_reports() == []
    (first,) = scene.sent_reports(REPORT_INTERVAL_MS)
    assert first == {
        "hits": 7,
        "misses": 1,
        "steps.invalid>reading": 1,
        "steps.reading>shared": 1,
    }
    scene.invalidate(1, 50, keys=[("c", "a")])
    scene.table.counts.hits += 1
    assert scene.sent_reports(REPORT_INTERVAL_MS - 1) == []
    (second,) = scene.sent_reports(1)
    assert second == {"hits": 1, "gone.invalidate": 1, "steps.shared>invalid": 1}
    assert scene.sent_reports(REPORT_INTERVAL_MS) == []  # nothing has changed
    total = Counter(first) + Counter(second)
    assert total["hits"] == scene.table.counts.hits
    assert set(total) <= set(CLIENT_COUNTERS)


def test_close_reports_remaining_counts_immediately() -> None:
    scene = ReportHarness()
    scene.shared()
    scene.part.close()
    scene.telling.close()
    (told,) = [op for op in scene.sender.take(0) if isinstance(op, TellCopies)]
    assert told.counts["misses"] == 1
