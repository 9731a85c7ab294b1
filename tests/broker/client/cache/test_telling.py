"""Tests for the cache statistics that a session periodically reports to its node."""

from __future__ import annotations

from collections import Counter
from typing import Any

from broker.client.cache.coherence import TELL_MS, CopyReports
from broker.protocol import TellCopies
from broker.wire.cache import TOLD
from tests.broker.client.cache.cache_scene import CacheScene


class Telling(CacheScene):
    """A `CacheScene` that also reports statistics."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.telling = CopyReports(self.sender, self.part)

    def told(self, after_ms: int = 0) -> list[dict[str, int]]:
        self.now_ms += after_ms
        self.sender.take(0)
        self.telling.finish_turn(True)
        return [op.counts for op in self.sender.take(0) if isinstance(op, TellCopies)]


def test_reports_are_periodic_and_contain_only_deltas() -> None:
    scene = Telling()
    scene.shared()
    scene.table.counts.hits = 7
    assert scene.told() == []
    (first,) = scene.told(TELL_MS)
    assert first == {
        "hits": 7,
        "misses": 1,
        "steps.invalid>reading": 1,
        "steps.reading>shared": 1,
    }
    scene.invalidate(1, 50, keys=[("c", "a")])
    scene.table.counts.hits += 1
    assert scene.told(TELL_MS - 1) == []
    (second,) = scene.told(1)
    assert second == {"hits": 1, "gone.invalidate": 1, "steps.shared>invalid": 1}
    assert scene.told(TELL_MS) == []  # nothing has changed
    total = Counter(first) + Counter(second)
    assert total["hits"] == scene.table.counts.hits
    assert set(total) <= set(TOLD)


def test_close_reports_remaining_counts_immediately() -> None:
    scene = Telling()
    scene.shared()
    scene.part.close()
    scene.telling.close()
    (told,) = [op for op in scene.sender.take(0) if isinstance(op, TellCopies)]
    assert told.counts["misses"] == 1
