"""Has a thread of each worker take turns in the search for abandoned chords."""

import logging
import threading
from typing import Any, Final

from celery import bootsteps

from kombu_transport.runtime.which_broker import is_raftmq_app
lazy from broker.system.background import daemon_thread

logger = logging.getLogger(__name__)

CHECK_S: Final = 60.0
"""Maximum time between two checks whether a sweep is due, each of which is one read."""


class ChordThread(bootsteps.StartStopStep):
    """The bootstep for `kombu_transport.results.abandoned_chords`."""

    # Start the thread after these have forked.
    requires = ("celery.worker.components:Pool", "celery.worker.components:Beat")

    def __init__(self, worker: Any, **options: Any) -> None:
        super().__init__(worker, **options)
        self._stopping = threading.Event()

    def include_if(self, worker: Any) -> bool:
        return is_raftmq_app(worker.app)

    def start(self, worker: Any) -> None:
        if getattr(backend := worker.app.backend, "sweep_period", 0):
            daemon_thread(lambda: self._run(backend), "raftmq-chords").start()

    def _run(self, backend: Any) -> None:
        backend.app.set_current()
        while not self._stopping.wait(min(CHECK_S, backend.sweep_period / 2)):
            try:
                backend.sweep_chords()
            except Exception as error:  # noqa: BLE001  errbacks can raise, and outages end
                if not self._stopping.is_set():
                    logger.warning("cannot search for abandoned chords: %r", error)

    def close(self, worker: Any) -> None:
        """Do not wait for a sweep, because the next one repeats whatever it leaves undone."""
        self._stopping.set()

    stop = terminate = close
