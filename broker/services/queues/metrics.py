"""Prometheus metrics for queues: node-wide counters, and gauges for the largest queues."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from heapq import nlargest
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from broker.wire.keys import TOP_KEYS
from broker.wire.metadata import is_temporary_queue
from broker.wire.queues import Reason
from broker.wire.status import QueueStatus

QUEUES_MAX = 1000
"""Maximum number of queues that get their own Prometheus time series.

The queues with the most messages are chosen. Only the number of the remaining queues is reported.
"""

SET_ASIDE_MAX: Final = 1000
"""Maximum number of time series for tasks that are set aside. The largest counts are chosen."""

_HELP_TEXTS: Final = {
    "published": "Messages published by clients to the shards that this node leads.",
    "published_in_memory": "Messages published to memory queues, such as events and replies.",
    "delivered": "Messages delivered to consumers by this node as leader.",
    "delivered_in_memory": "Messages delivered from memory queues.",
    "redelivered": "Deliveries of messages that had been delivered before.",
    "lost": "Tasks of lost workers, delivered to another worker to record their final state.",
    "acked": "Messages acknowledged by consumers.",
    "acked_in_memory": "Messages acknowledged in memory queues.",
    "requeued": "Messages requeued by consumers.",
    "dropped": "Messages that consumers rejected without requeue.",
    "overflowed": "Messages dropped because a memory queue was full.",
    "expired": "Messages that expired while this node was the leader.",
    "moved": "Messages moved by an operator that reached their destination.",
    "dead_lettered": "Dead letters that reached all of their destination queues.",
    "parked": "Messages kept in their queue because they could not be routed to another queue.",
    "unroutable": "Published messages that matched no queue.",
    "unroutable_dropped": "Unroutable tasks dropped because celery.unroutable was full.",
}


def _zero_dead_letter_counts() -> dict[str, int]:
    """Return a count of zero for each dead-letter reason.

    Each series must exist from the start, because Prometheus's `rate()` misses the first event of a
    new series.
    """
    return {reason.value: 0 for reason in Reason if reason is not Reason.MOVED}


@dataclass(slots=True)
class QueueCounts:
    """Message counters since the node started. `_HELP_TEXTS` describes each field."""

    published: int = 0
    published_in_memory: int = 0
    delivered: int = 0
    delivered_in_memory: int = 0
    redelivered: int = 0
    lost: int = 0
    acked: int = 0
    acked_in_memory: int = 0
    requeued: int = 0
    dropped: int = 0
    overflowed: int = 0
    expired: int = 0
    moved: int = 0
    parked: int = 0
    unroutable: int = 0
    unroutable_dropped: int = 0
    dead_lettered: dict[str, int] = field(default_factory=_zero_dead_letter_counts)

    def count_arrived(self, reason: Reason) -> None:
        """Count a moved or dead-lettered message that has reached its destination."""
        if reason is Reason.MOVED:
            self.moved += 1
        else:
            self.dead_lettered[reason.value] += 1


def queue_families(counts: QueueCounts, queues: list[QueueStatus]) -> Iterator[Metric]:
    """Yield metrics from the node's counters and from the queues it leads or keeps in memory."""
    for name, text in _HELP_TEXTS.items():
        if name != "dead_lettered":
            value = float(getattr(counts, name))
            yield CounterMetricFamily(f"raftmq_{name}", text, value=value)
    dead = CounterMetricFamily(
        "raftmq_dead_lettered", _HELP_TEXTS["dead_lettered"], labels=["reason"]
    )
    for reason, count in counts.dead_lettered.items():
        dead.add_metric([reason], float(count))
    yield dead
    messages = GaugeMetricFamily(
        "raftmq_queue_messages",
        "Messages in a queue, by state.",
        labels=["vhost", "queue", "state"],
    )
    consumers = GaugeMetricFamily(
        "raftmq_queue_consumers", "Consumers of a queue.", labels=["vhost", "queue"]
    )
    oldest = GaugeMetricFamily(
        "raftmq_queue_oldest_message_age_seconds",
        "Age of the oldest ready message; 0 if there is none.",
        labels=["vhost", "queue"],
    )
    rates = GaugeMetricFamily(
        "raftmq_queue_messages_per_second",
        "Rate over the last 5 s, if this node leads the queue's shard or keeps the queue in "
        "memory.",
        labels=["vhost", "queue", "what"],
    )
    paused = GaugeMetricFamily(
        "raftmq_queue_paused",
        "1 if the queue is paused; other queues have no series.",
        labels=["vhost", "queue"],
    )
    unfinalized = GaugeMetricFamily(
        "raftmq_queue_unfinalized_tasks",
        "Removed or lost tasks waiting for a worker to store their final state; omitted if 0.",
        labels=["vhost", "queue"],
    )
    keys = GaugeMetricFamily(
        "raftmq_queue_keys",
        "Fairness keys tracked by a queue; omitted for queues without keys or limits.",
        labels=["vhost", "queue"],
    )
    of_keys = GaugeMetricFamily(
        "raftmq_key_messages",
        f"Ready and running messages of each queue's {TOP_KEYS} keys with the largest backlog.",
        labels=["vhost", "queue", "key", "state"],
    )
    permanent = [queue for queue in queues if not _is_temporary(queue)]
    for queue in _deepest_queues(permanent):
        labels = [queue.vhost, queue.name]
        for state in ("ready", "scheduled", "checked_out", "parked", "departing"):
            messages.add_metric([*labels, state], getattr(queue, state))
        consumers.add_metric(labels, queue.consumers)
        oldest.add_metric(labels, queue.oldest_age_s or 0.0)
        if queue.is_paused:
            paused.add_metric(labels, 1)
        if queue.unfinalized:
            unfinalized.add_metric(labels, queue.unfinalized)
        for what in ("publish", "deliver", "ack"):
            rates.add_metric([*labels, what], getattr(queue, f"{what}_rate"))
        if queue.keys is not None:
            keys.add_metric(labels, queue.keys)
        for key in queue.largest_keys:
            of_keys.add_metric([*labels, key.key, "ready"], key.ready)
            of_keys.add_metric([*labels, key.key, "running"], key.running)
    yield from (messages, consumers, oldest, rates, paused, unfinalized, keys, of_keys)
    yield _set_aside_family(permanent)
    yield from _accumulation_families(permanent)
    yield GaugeMetricFamily("raftmq_queues", "Number of queues.", value=len(queues))
    yield GaugeMetricFamily(
        "raftmq_queues_without_series",
        f"Queues beyond the {QUEUES_MAX} deepest, which have no series of their own.",
        value=max(0, len(permanent) - QUEUES_MAX),
    )
    temporary = list(filter(_is_temporary, queues))
    yield GaugeMetricFamily(
        "raftmq_temporary_queues",
        "Exclusive and non-durable auto-delete queues, which have no series of their own.",
        value=len(temporary),
    )
    yield GaugeMetricFamily(
        "raftmq_temporary_queue_messages",
        "Messages in all temporary queues, such as Celery's events and control commands.",
        value=sum(map(_depth, temporary)),
    )


def _set_aside_family(queues: list[QueueStatus]) -> Metric:
    family = GaugeMetricFamily(
        "raftmq_set_aside_tasks",
        "Calls that are paused or wait for a suitable worker, which also count as scheduled "
        "messages; omitted if 0.",
        labels=["vhost", "queue", "task", "state"],
    )
    counts = ((queue, each) for queue in queues for each in queue.set_aside)
    for queue, each in nlargest(SET_ASIDE_MAX, counts, key=lambda pair: pair[1].count):
        family.add_metric([queue.vhost, queue.name, each.task, each.state], each.count)
    return family


def _accumulation_families(queues: list[QueueStatus]) -> Iterator[Metric]:
    ratios = GaugeMetricFamily(
        "raftmq_queue_limit_usage_ratio",
        "Usage of a queue's limit, where 1 is the limit; omitted below 0.8.",
        labels=["vhost", "queue", "limit"],
    )
    near = ((queue, each) for queue in queues for each in queue.near_limits)
    for queue, each in nlargest(QUEUES_MAX, near, key=lambda pair: pair[1].ratio):
        ratios.add_metric([queue.vhost, queue.name, each.limit], each.ratio)
    growth = GaugeMetricFamily(
        "raftmq_queue_failed_growth",
        "Tasks from the last day in a `celery.failed` that is long and has no limit; omitted if 0.",
        labels=["vhost", "queue"],
    )
    for queue in _deepest_queues([queue for queue in queues if queue.failed_growth]):
        growth.add_metric([queue.vhost, queue.name], queue.failed_growth)
    yield from (ratios, growth)


def _is_temporary(queue: QueueStatus) -> bool:
    return is_temporary_queue(
        durable=queue.durable, exclusive=queue.exclusive, auto_delete=queue.auto_delete
    )


def _deepest_queues(queues: list[QueueStatus]) -> list[QueueStatus]:
    """Return at most `QUEUES_MAX` queues, preferring those with the most messages.

    The number is limited because each time series uses memory in Prometheus.
    """
    if len(queues) <= QUEUES_MAX:
        return queues
    return sorted(queues, key=_depth, reverse=True)[:QUEUES_MAX]


def _depth(queue: QueueStatus) -> int:
    waiting = queue.ready + queue.scheduled + queue.parked
    return waiting + queue.checked_out + queue.departing
