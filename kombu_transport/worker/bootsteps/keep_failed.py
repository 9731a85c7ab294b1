"""The bootstep that `keep_failed` adds. With `safe_defaults`, it works with any broker."""

from typing import Any

from celery import bootsteps

from broker.errors import ConfigError
from broker.wire.queues import FAILED_TASKS
from kombu_transport.worker.execution.request_hooks import extend_requests


class KeepFailedTasks(bootsteps.StartStopStep):
    def __init__(self, parent: Any, **options: Any) -> None:
        """Enable dead-lettering of failed tasks.

        Raises `ConfigError` if the worker consumes from the failed-task queue, because it would
        rerun failing tasks forever.
        """
        super().__init__(parent, **options)
        if FAILED_TASKS in parent.app.amqp.queues.consume_from:
            raise ConfigError(
                f"workers must not consume from {FAILED_TASKS}, which stores failed tasks: to "
                f"retry those tasks, run `raftmq queue redrive {FAILED_TASKS}`"
            )
        parent.app.raftmq_keeps_failed = True
        extend_requests(parent.app)
