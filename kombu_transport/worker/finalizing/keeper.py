"""Publishes the dead letters of `failures.kept_tasks`, and only then has their messages settled.

A lost task stays in flight until it is kept, so an outage or a full disk only delays that. If the
worker stops in the meantime, the next one finalizes and keeps the task.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from broker.errors import RaftMQError, Refused
from kombu_transport.errors import BrokerUnavailable
from kombu_transport.runtime.run_states import Event
from kombu_transport.worker.delayed_calls import DelayedCalls, retry_delay_s
from kombu_transport.worker.failures.kept_tasks import Keeping, publish_kept
from kombu_transport.worker.settlement import report

logger = logging.getLogger(__name__)

LOG_EVERY: Final = 60  #: number of attempts between errors in the log


class Keeper:
    """Thread-safe. It has its own thread, so that a full disk delays no other finalization."""

    def __init__(self) -> None:
        self._retries = DelayedCalls("raftmq-keeper")

    def keep(self, request: Any, keeping: Keeping, settle: Callable[[], object]) -> None:
        if self._retries:  # an attempt would probably block the worker's event loop
            self._defer(0, request, keeping, settle, 0)
        else:
            self._attempt(request, keeping, settle, 0)

    def _attempt(
        self, request: Any, keeping: Keeping, settle: Callable[[], object], failures: int
    ) -> None:
        if not request.message.is_connected:  # it is redelivered
            return
        task = request.name, request.id, keeping.queue
        try:
            publish_kept(request.message, keeping, request.request_dict)
        except (RaftMQError, BrokerUnavailable) as error:
            # Like the history, an oversized failure must not use up space that new tasks lack.
            if keeping.is_lost or not isinstance(error, Refused):
                if failures % LOG_EVERY == 0:
                    logger.error("Cannot keep task %s[%s] in %s yet: %s", *task, error)
                self._defer(retry_delay_s(failures + 1), request, keeping, settle, failures + 1)
                return
            logger.error("Cannot keep task %s[%s] in %s for a retry: %s", *task, error)
        else:
            if keeping.is_lost:
                text = "Task %s[%s] is kept in %s until it is retried or dismissed"
                logger.warning(text, *task)
        settle()

    def _defer(self, delay_s: float, request: Any, *arguments: Any) -> None:
        report(request.message, Event.DEFER)
        self._retries.add(delay_s, partial(self._attempt, request, *arguments))
