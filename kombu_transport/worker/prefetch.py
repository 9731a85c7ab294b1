"""Adapts a worker's task channel to its pool and its prefetch settings."""

from __future__ import annotations

from typing import Any


def is_prefork(worker: Any) -> bool:
    """Return whether a worker uses the prefork pool, given as a name or as a class."""
    pool = worker.pool_cls
    return pool in ("prefork", "processes") or "prefork" in getattr(pool, "__module__", "")


def configure_task_channel(consumer: Any) -> None:
    """Choose how the channel prefetches, before the worker subscribes to its queues."""
    channel = consumer.task_consumer.channel._channel
    is_default = consumer.connection.transport_options.get("read_ahead") is None
    if is_default and consumer.prefetch_multiplier == 1 and is_prefork(consumer.controller):
        channel._read_ahead_of_short_tasks()
