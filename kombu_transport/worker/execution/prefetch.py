"""Adapts a worker's task channel to its pool and its prefetch settings."""

import logging
from typing import Any


def is_prefork(worker: Any) -> bool:
    """Return whether a worker uses the prefork pool, given as a name or as a class."""
    pool = worker.pool_cls
    return pool in ("prefork", "processes") or "prefork" in getattr(pool, "__module__", "")


def apply_disable_prefetch(consumer: Any) -> None:
    """Limit a worker with `worker_disable_prefetch` to one task per process, as on Redis."""
    if consumer.app.conf.get("worker_disable_prefetch"):
        worker = consumer.controller
        consumer.prefetch_multiplier = 1
        consumer.initial_prefetch_count = worker.max_concurrency or worker.concurrency
        logging.getLogger("celery.worker.consumer.tasks").addFilter(_is_not_redis_only_warning)


def _is_not_redis_only_warning(record: logging.LogRecord) -> bool:
    return not str(record.msg).startswith("worker_disable_prefetch is only supported")


def configure_task_channel(consumer: Any) -> None:
    """Choose how the channel prefetches, before the worker subscribes to its queues."""
    channel = consumer.task_consumer.channel._channel
    is_default = consumer.connection.transport_options.get("read_ahead") is None
    reserve = consumer.raftmq.gate.reserve
    reserve.configure()
    is_disabled = consumer.app.conf.get("worker_disable_prefetch")
    if is_disabled or reserve.is_adaptive:
        _cover_autoscale_range(consumer)
    if is_disabled or reserve.is_dropped:
        channel._count_begun()
    elif is_default and consumer.prefetch_multiplier == 1 and is_prefork(consumer.controller):
        channel._read_ahead_of_short_tasks()


def _cover_autoscale_range(consumer: Any) -> None:
    """Undo Celery's reduction of the prefetch to the pool's current size after a reconnection.

    Without a reserve, the autoscaler would never see a task for which to add a process.
    """
    if scaler := getattr(consumer.controller, "autoscaler", None):
        count = scaler.max_concurrency * consumer.prefetch_multiplier
        consumer.initial_prefetch_count = consumer.qos.value = count
        consumer._maximum_prefetch_restored = True
