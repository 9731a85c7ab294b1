"""Slows a worker's heartbeat events in a large fleet, so that gossip cannot overload the broker.

With gossip, every worker receives every other worker's heartbeat, so the load grows with the square
of the fleet: 500 workers would cause 125,000 deliveries per second. Each heartbeat states the
interval to the next one, from which other workers and monitors compute when a worker is lost.
"""

import time
from collections.abc import Callable
from typing import Any, Final

CELERY_INTERVAL_S: Final = 2.0
DELIVERIES_PER_S: Final = 2500
"""Heartbeat deliveries that a fleet may cause. 71 workers reach this at Celery's interval."""
INTERVAL_S_MAX: Final = 300.0


def heartbeat_interval_s(workers: int) -> float:
    """Return the interval between the heartbeat events of each worker in a fleet."""
    return min(max(CELERY_INTERVAL_S, workers * workers / DELIVERIES_PER_S), INTERVAL_S_MAX)


class PacedDispatcher:
    """Wraps the event dispatcher of Celery's `Heart`, and skips heartbeats that are not yet due.

    The heart keeps its timer, because liveness probes rely on its `heartbeat_sent` signal.
    """

    def __init__(
        self,
        dispatcher: Any,
        count_workers: Callable[[], int],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._dispatcher, self._count_workers, self._clock = dispatcher, count_workers, clock
        self._due_s = 0.0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._dispatcher, name)

    def send(self, event: str, *args: Any, **fields: Any) -> Any:
        if event == "worker-heartbeat":
            now_s = self._clock()
            if now_s < self._due_s:
                return None
            interval_s = fields["freq"] = heartbeat_interval_s(self._count_workers())
            # Use the timer's last tick within the interval, so that a heartbeat is never late.
            self._due_s = now_s + interval_s - CELERY_INTERVAL_S
        return self._dispatcher.send(event, *args, **fields)


def pace_heartbeats(consumer: Any, clock: Callable[[], float] = time.monotonic) -> None:
    """Pace a started worker's heartbeats, unless it has no gossip or an explicit interval."""
    heart, gossip = getattr(consumer, "heart", None), getattr(consumer, "gossip", None)
    # `heart.interval` cannot tell an explicit interval of 2 s from the default.
    is_custom = any(getattr(step, "heartbeat_interval", None) for step in consumer.steps)
    if heart is not None and gossip and gossip.enabled and not is_custom:
        heart.eventer = PacedDispatcher(heart.eventer, lambda: len(gossip.state.workers) + 1, clock)
