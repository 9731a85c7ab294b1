"""Adjusts a Celery task's options so that it counts against limits only when it actually runs.

A publisher does not know a queue's limits, because they may come from a policy. The node therefore
adjusts the message before writing it to the log, which also covers old clients and the HTTP API.
"""

from collections.abc import Iterable
from typing import Any, Final

from broker.core.cluster.cluster import Cluster
from broker.core.metadata.routing import Target
from broker.services.queues.task_headers import task_headers
from broker.tasks.model.headers import delay_delivery, parse_time_ms
from broker.wire.key_limits import KeyLimits
from broker.wire.keys import EXEMPT, KEY_LOGGED

MAINTENANCE_TASKS: Final = frozenset(
    {"celery.chord_unlock", "celery.accumulate", "celery.backend_cleanup"}
)
"""Celery's built-in tasks that run no application code and are therefore exempt from limits.

A chord may send `celery.chord_unlock` every second while it polls for its results.
"""


class LimitedTaskAdjuster:
    """Adjusts tasks that are published to a queue with limits."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._topology = cluster, cluster.topology

    def adjust(
        self, options: dict[str, Any] | None, payload: bytes, targets: Iterable[Target]
    ) -> dict[str, Any] | None:
        """Return the message options to write to the log, adjusted for the target queues' limits.

        `options` is not modified.
        """
        if options is None:
            return None
        # Hot path: without limits and fairness keys, the headers are not decoded. A fairness key
        # can have a hold or limits of its own, which only the queue's shard tracks.
        limits = self._limits_of(targets) if self._topology.has_limits else ()
        headers = task_headers(payload) if limits or KEY_LOGGED in options else None
        if headers is None or type(headers.task) is not str:
            return options
        if headers.task in MAINTENANCE_TASKS:
            return {**options, KEY_LOGGED: EXEMPT}
        if not limits:
            return options
        adjusted = dict(options)
        hold_until_eta(adjusted, headers.eta, self._cluster.unix_ms)
        if any(each.rate or each.rate_per_key for each in limits):
            expire_in_queue(adjusted)
        return adjusted

    def _limits_of(self, targets: Iterable[Target]) -> list[KeyLimits]:
        topology, found = self._topology, []
        for _, queue in targets:
            record = topology.queue_by_id(queue)
            if record is not None and (
                limits := topology.effective_settings(record).settings.limits
            ):
                found.append(limits)
        return found


def hold_until_eta(options: dict[str, Any], eta: object, now_ms: int) -> None:
    """Delay delivery until the ETA, because a task waiting in a worker counts as running."""
    if (due_ms := parse_time_ms(eta)) is not None:
        delay_delivery(options, due_ms, max(now_ms, options.get("not_before_ms", 0)))


def expire_in_queue(options: dict[str, Any]) -> None:
    """Make the broker, rather than a worker, discard the task when it expires.

    Delivering an expired task to a worker would use up part of a rate limit, or revoke the calls
    that were merged into a unique task.
    """
    if (ttl_ms := options.pop("dead_ttl_ms", None)) is not None:
        options["ttl_ms"] = min(ttl_ms, options.get("ttl_ms", ttl_ms))
