"""The bootstep that `safe_defaults(keep_failed=True)` adds, with any broker."""

from __future__ import annotations

from typing import Any

from celery import bootsteps

from broker.errors import ConfigError
from broker.wire.queues import FAILED_TASKS
from kombu_transport.worker.request import extend_requests


class KeepFailedTasks(bootsteps.StartStopStep):
    def __init__(self, parent: Any, **options: Any) -> None:
        """Raise `ConfigError` if the worker is to consume the failed tasks, because it would run
        those that keep failing forever."""
        super().__init__(parent, **options)
        if FAILED_TASKS in parent.app.amqp.queues.consume_from:
            raise ConfigError(
                f"no worker may consume from {FAILED_TASKS}, which has the tasks that failed: to "
                f"run them again, use `raftmq queue redrive {FAILED_TASKS}`"
            )
        parent.app.raftmq_keeps_failed = True
        extend_requests(parent.app)
