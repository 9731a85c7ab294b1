"""Delays a worker's subscription until its `worker_ready` handlers have returned.

Celery subscribes first, so a worker whose handler loads a model would hold its prefetched tasks for
that long, even if other workers are idle.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from celery.signals import worker_ready

from kombu_transport.internals import LATE_SUBSCRIPTION
from kombu_transport.patching import missing_names


def subscribe_when_ready(consumer: Any, subscribe: Callable[[], None]) -> None:
    """Run the handlers if they have not run yet, and then call the idempotent `subscribe`."""

    def subscribe_last(**_: Any) -> None:
        with suppress(Exception):  # a signal would only log the error, so the next call raises it
            subscribe()

    if _has_handlers(consumer) and not missing_names(LATE_SUBSCRIPTION, consumer=consumer):
        # As the last handler, it subscribes before the worker logs that it is ready.
        worker_ready.connect(subscribe_last, weak=False)
        try:
            consumer.on_ready()  # Celery's own call then does nothing
        finally:
            worker_ready.disconnect(subscribe_last)
    subscribe()


def _has_handlers(consumer: Any) -> bool:
    # Embedded and test workers do not send the signal.
    sender = getattr(sys.modules.get("celery.apps.worker"), "Worker", ())
    return isinstance(consumer.controller, sender) and bool(worker_ready.receivers)
