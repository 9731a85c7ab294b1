"""Runs the outbox sweeper in a thread of each worker whose application has an outbox."""

import sys
import threading
from typing import Any, Final

from celery import bootsteps

from kombu_transport.runtime.which_broker import is_raftmq_app
lazy from broker.system.background import daemon_thread
lazy from kombu_transport.outbox.sweeper import Sweeper

STOP_TIMEOUT_S: Final = 5.0
DJANGO_LABEL: Final = "raftmq_outbox"
"""Not imported from the outbox package, which workers without an outbox should not load."""


class OutboxThread(bootsteps.StartStopStep):
    """The bootstep through which a worker takes part in the election of the sweeper."""

    # Start the thread after these have forked.
    requires = ("celery.worker.components:Pool", "celery.worker.components:Beat")

    def __init__(self, worker: Any, **options: Any) -> None:
        super().__init__(worker, **options)
        self._sweeper: Any = None
        self._thread: threading.Thread | None = None

    def include_if(self, worker: Any) -> bool:
        django = sys.modules.get("django.apps")
        has_outbox = bool(django and django.apps.ready and DJANGO_LABEL in django.apps.app_configs)
        return (has_outbox or bool(worker.app.conf.get("raftmq_outbox"))) and is_raftmq_app(
            worker.app
        )

    def create(self, worker: Any) -> None:
        """Raise `ConfigError` if an option is invalid, before the worker starts."""
        self._sweeper = Sweeper(worker.app)

    def start(self, worker: Any) -> None:
        self._thread = daemon_thread(self._sweeper.run, "raftmq-outbox")
        self._thread.start()

    def close(self, worker: Any) -> None:
        """Resign when the shutdown begins, because running tasks can delay `stop` for long."""
        self._sweeper.stop()

    def stop(self, worker: Any) -> None:
        self.close(worker)
        if self._thread is not None:
            self._thread.join(STOP_TIMEOUT_S)

    terminate = stop
