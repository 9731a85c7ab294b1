"""Predicts when a node's disk or data file will be full, based on its growth in the last hour."""

from collections import defaultdict, deque
from collections.abc import Sequence
from statistics import median
from typing import Final

from broker.wire.pressure import Gauge

STEP_S: Final = 60.0
SAMPLES_MIN: Final = 15
SAMPLES_MAX: Final = 60


class Forecast:
    def __init__(self) -> None:
        self._samples: defaultdict[str, deque[tuple[float, Gauge]]] = defaultdict(
            lambda: deque(maxlen=SAMPLES_MAX)
        )
        #: other files cause most of the growth behind the last prediction
        self.growth_is_foreign = False

    def update(self, now_s: float, gauges: Sequence[Gauge]) -> float | None:
        """Sample the free space and return the seconds until a resource is full, or None.

        A resource is full when only its reserve is left. None means that no resource is filling up.
        """
        times = []
        for gauge in gauges:
            samples = self._samples[gauge.resource]
            if not samples or now_s - samples[-1][0] >= STEP_S:
                samples.append((now_s, gauge))
            if (rate := _fill_rate([(at, each.free) for at, each in samples])) > 0:
                foreign_rate = _fill_rate([(at, -each.foreign) for at, each in samples])
                times.append((max(0, gauge.free - gauge.reserve) / rate, foreign_rate > rate / 2))
        seconds, self.growth_is_foreign = min(times) if times else (None, False)
        return seconds


def _fill_rate(samples: list[tuple[float, int]]) -> float:
    """Return the rate at which free space is shrinking, in bytes per second.

    The rate is measured over the earlier and the later samples separately, and the lower one is
    used so that a short burst doesn't count.
    """
    if len(samples) < SAMPLES_MIN:
        return 0
    size = len(samples) // 3
    thirds = [samples[:size], samples[size:-size], samples[-size:]]
    points = [(median(at for at, _ in part), median(free for _, free in part)) for part in thirds]
    (t0, free0), (t1, free1), (t2, free2) = points
    return min((free0 - free1) / (t1 - t0), (free1 - free2) / (t2 - t1))
