"""Prometheus metrics for the cache keys in the shards that a node leads.

The sum over all nodes is the cluster total, except briefly after a leader change. The session count
is an exception: a session that has copies from several nodes is counted by each.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)

from broker.core.structures.metrics import DurationHistogram, with_samples
from broker.wire.cache import CLIENT_COUNTERS, KEY_STEPS, KeyState
from broker.wire.status import NodeStatus

# --- Cache counters since the node started, for the shards that it leads ---
#
# A shard's leader keeps the *directory*, which records the sessions that have copies of each key.


BOUNDS_MS: Final = (1, 2, 3, 5, 10, 30, 100, 300, 1_000, 3_000, 10_000, 100_000)
"""Upper bounds of the histogram buckets for durations."""


def _zero_transitions() -> Counter[tuple[KeyState, KeyState]]:
    """Return a zero count for every possible state transition.

    If a Prometheus series only appeared with its first event, `rate` would miss that event.
    """
    return Counter(
        {(was, turn.to): 0 for (was, _), turn in KEY_STEPS.items() if turn.to is not was}
    )


def _empty_histograms() -> dict[KeyState, DurationHistogram]:
    return {
        state: DurationHistogram(BOUNDS_MS) for state in (KeyState.CLEARING, KeyState.RECALLING)
    }


@dataclass(slots=True)
class CacheCounts:
    """Cache counters for the shards that this node leads."""

    reads: int = 0  #: reads served by this node; excludes hits in the clients' local copies
    writes: int = 0
    expired: int = 0
    invalidations: int = 0  #: invalidations sent, counted once per receiving session
    heeded: int = 0  #: acknowledged invalidations
    recalls: int = 0  #: keys recalled from their owners
    lapses: int = 0  #: leases that expired while a write was waiting for their session
    fencings: int = 0  #: sessions whose owned keys were revoked after their lease expired
    turns: Counter[tuple[KeyState, KeyState]] = field(default_factory=_zero_transitions)
    """State transitions of keys in the directory: (old state, new state) -> count."""
    rounds: dict[KeyState, DurationHistogram] = field(default_factory=_empty_histograms)
    """Histograms of the time that keys spent in the CLEARING and RECALLING states, in ms.

    CLEARING starts with the first invalidation and ends when the last session has acknowledged it
    or that session's lease has expired.
    """

    clients: dict[str, int] = field(default_factory=lambda: dict.fromkeys(CLIENT_COUNTERS, 0))
    """Counters that this node's clients report about their cached copies, across all shards."""

    def add_client_counts(self, counts: dict[str, int]) -> None:
        """Add the counter increments from a client's report."""
        for name, count in counts.items():
            if name in self.clients and count > 0:
                self.clients[name] += count

    def count_transition(self, was: KeyState, state: KeyState, ms: int) -> None:
        """Count a key's state transition. `ms` is the time that it spent in the old state."""
        self.turns[was, state] += 1
        if was in self.rounds:
            self.rounds[was].add(ms)


SUMS: Final = {
    "reads": "Keys that clients read from the leader because they had no cached copy.",
    "writes": "Cache writes by clients.",
    "expired": "Keys that expired.",
    "invalidations": "Invalidations sent to sessions.",
    "heeded": "Invalidations that sessions have acknowledged.",
    "recalls": "Keys recalled from sessions that owned them.",
    "lapses": "Leases that expired while a write was waiting for their session.",
    "fencings": "Sessions whose lease expired before they wrote their local changes back.",
}

_CLIENT_SUMS: Final = {
    "hits": "Reads that this node's clients served from their cached copies.",
    "misses": "Keys that this node's clients read from a leader.",
    "lost": "In-memory changes that this node's clients lost.",
}


def cache_families(counts: CacheCounts, status: NodeStatus) -> Iterator[Metric]:
    """Yield cache metrics from the node's counters and from the shards that it leads."""
    for name, text in SUMS.items():
        value = float(getattr(counts, name))
        yield CounterMetricFamily(f"raftmq_cache_{name}", text, value=value)
    yield from _client_families(counts.clients)
    yield with_samples(
        CounterMetricFamily(
            "raftmq_cache_turns", "State transitions of cache keys.", labels=["was", "is"]
        ),
        (((was.name.lower(), to.name.lower()), count) for (was, to), count in counts.turns.items()),
    )
    rounds = HistogramMetricFamily(
        "raftmq_cache_round_seconds",
        "Time that writes waited for clients to invalidate their copies or release a key.",
        labels=["what"],
    )
    for state, taken in counts.rounds.items():
        rounds.add_metric([state.name.lower()], taken.buckets(), taken.sum_ms / 1000)
    yield rounds
    led = [shard for shard in status.shards if shard.in_service and shard.shard]
    yield with_samples(
        GaugeMetricFamily(
            "raftmq_cache_keys", "Keys in shards that this node leads.", labels=["shard"]
        ),
        (([str(shard.shard)], shard.cached) for shard in led),
    )
    yield GaugeMetricFamily(
        "raftmq_cache_copies",
        "Cached copies of keys in shards that this node leads.",
        value=status.cache.copies,
    )
    yield GaugeMetricFamily(
        "raftmq_cache_sessions",
        "Sessions that have cached copies of keys in shards that this node leads.",
        value=len(status.cache.sharers),
    )


def _client_families(clients: dict[str, int]) -> Iterator[Metric]:
    """Yield metrics for the counters that this node's clients report every few seconds."""
    for name, text in _CLIENT_SUMS.items():
        yield CounterMetricFamily(f"raftmq_cache_{name}", text, value=float(clients[name]))
    gone = CounterMetricFamily(
        "raftmq_cache_gone", "Cached copies that were dropped, by reason.", labels=["why"]
    )
    steps = CounterMetricFamily(
        "raftmq_cache_steps", "State transitions of cached copies.", labels=["was", "is"]
    )
    for name, count in clients.items():
        kind, _, what = name.partition(".")
        if kind == "gone":
            gone.add_metric([what], float(count))
        elif kind == "steps":
            steps.add_metric(what.split(">"), float(count))
    yield from (gone, steps)
