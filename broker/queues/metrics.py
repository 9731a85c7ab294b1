"""Prometheus metrics for queues: node-wide counters, and gauges for the deepest queues."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from broker.wire.keys import LARGEST
from broker.wire.queues import Reason
from broker.wire.status import QueueStatus

QUEUES_MAX = 1000
"""Maximum number of queues with their own series. The deepest are chosen, and the rest are
counted.
"""

_TEXTS: Final = {
    "published": "Messages that clients published and this node, as leader, applied.",
    "published_in_memory": "Published messages for memory queues, such as events and replies.",
    "delivered": "Messages delivered to consumers by this node as leader.",
    "delivered_in_memory": "Deliveries from memory queues.",
    "redelivered": "Deliveries of messages that had been delivered before.",
    "lost": "Running tasks whose worker went away. Another worker has been told to end them.",
    "acked": "Messages that consumers acknowledged.",
    "acked_in_memory": "Acknowledged messages of memory queues.",
    "requeued": "Messages returned to their queue.",
    "dropped": "Messages that consumers rejected without requeue.",
    "overflowed": "Messages dropped because a memory queue was full.",
    "expired": "Messages that expired while this node was the leader.",
    "moved": "Messages that an operator moved and that have arrived.",
    "dead_lettered": "Dead letters that have arrived on all their queues.",
    "parked": "Messages that could not leave their queue, because no other queue took them.",
    "unroutable": "Messages that no queue took.",
}


def _no_deaths() -> dict[str, int]:
    """Return a zero count per reason, because `rate()` misses a new series' first event."""
    return {reason.value: 0 for reason in Reason if reason is not Reason.MOVED}


@dataclass(slots=True)
class QueueCounts:
    """Message counters since the node started. `_TEXTS` describes each field."""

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
    dead_lettered: dict[str, int] = field(default_factory=_no_deaths)

    def count_arrived(self, reason: Reason) -> None:
        """Count a moved or dead-lettered message that has reached its destination."""
        if reason is Reason.MOVED:
            self.moved += 1
        else:
            self.dead_lettered[reason.value] += 1


def queue_families(counts: QueueCounts, queues: list[QueueStatus]) -> Iterator[Metric]:
    """Yield metrics for the node's counters and the queues it leads or keeps in memory."""
    for name, text in _TEXTS.items():
        if name != "dead_lettered":
            value = float(getattr(counts, name))
            yield CounterMetricFamily(f"raftmq_{name}", text, value=value)
    dead = CounterMetricFamily("raftmq_dead_lettered", _TEXTS["dead_lettered"], labels=["reason"])
    for reason, count in counts.dead_lettered.items():
        dead.add_metric([reason], float(count))
    yield dead
    messages = GaugeMetricFamily(
        "raftmq_queue_messages",
        "Messages in a queue.",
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
        "1 for a queue that is paused; others have no series.",
        labels=["vhost", "queue"],
    )
    unfinalized = GaugeMetricFamily(
        "raftmq_queue_unfinalized_tasks",
        "Removed or lost tasks that wait for a worker to store their final state; no series for 0.",
        labels=["vhost", "queue"],
    )
    keys = GaugeMetricFamily(
        "raftmq_queue_keys",
        "Keys that a queue knows; a queue without keys and limits has no series.",
        labels=["vhost", "queue"],
    )
    of_keys = GaugeMetricFamily(
        "raftmq_key_messages",
        f"Ready and running messages of the {LARGEST} keys of a queue that have the most ready.",
        labels=["vhost", "queue", "key", "state"],
    )
    permanent = [queue for queue in queues if not _is_temporary(queue)]
    for queue in _most_telling(permanent):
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


def _is_temporary(queue: QueueStatus) -> bool:
    """Return whether a queue is deleted with its client, and so usually has a unique name.

    Celery's event and control queues are exclusive since 5.7, and auto-delete before that.
    """
    return queue.exclusive or (queue.auto_delete and not queue.durable)


def _most_telling(queues: list[QueueStatus]) -> list[QueueStatus]:
    """Return the `QUEUES_MAX` deepest queues, because each series costs Prometheus memory."""
    if len(queues) <= QUEUES_MAX:
        return queues
    return sorted(queues, key=_depth, reverse=True)[:QUEUES_MAX]


def _depth(queue: QueueStatus) -> int:
    waiting = queue.ready + queue.scheduled + queue.parked
    return waiting + queue.checked_out + queue.departing
