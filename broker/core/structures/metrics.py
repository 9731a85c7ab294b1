"""Helpers for Prometheus metrics: a duration histogram and labeled metric families."""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import accumulate

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily


@dataclass(slots=True)
class DurationHistogram:
    """A histogram of durations."""

    bounds_ms: tuple[int, ...]  #: upper bounds of the buckets
    sum_ms: int = 0
    within: list[int] = field(init=False)
    """The number of durations in each bucket. The last bucket counts those above all bounds."""

    def __post_init__(self) -> None:
        self.within = [0] * (len(self.bounds_ms) + 1)

    def add(self, ms: int) -> None:
        self.sum_ms += ms
        self.within[bisect_left(self.bounds_ms, ms)] += 1

    def merge(self, more: DurationHistogram) -> None:
        """Merge in another histogram with the same bounds."""
        self.sum_ms += more.sum_ms
        self.within = [one + other for one, other in zip(self.within, more.within, strict=True)]

    def buckets(self) -> list[tuple[str, float]]:
        """Return cumulative (upper bound in seconds, count) buckets in Prometheus format."""
        bounds = [str(bound / 1000) for bound in self.bounds_ms] + ["+Inf"]
        return list(zip(bounds, map(float, accumulate(self.within)), strict=True))


def with_samples[Family: (CounterMetricFamily, GaugeMetricFamily)](
    family: Family, series: Iterable[tuple[Sequence[str], float]]
) -> Family:
    """Add (label values, value) samples to a metric family, and return the family."""
    for labels, number in series:
        family.add_metric(labels, number)
    return family
