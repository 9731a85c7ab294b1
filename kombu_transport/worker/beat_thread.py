"""Runs the beat scheduler in a thread of each worker, if `raftmq_beat` has `in_workers`."""

from __future__ import annotations

import logging
import threading
from typing import Any, Final

from celery import bootsteps

logger = logging.getLogger(__name__)

STOP_TIMEOUT_S: Final = 5.0
RESTART_DELAY_S: Final = 10.0


class BeatThread(bootsteps.StartStopStep):
    """The bootstep through which a worker takes part in the election of the scheduler."""

    requires = ("celery.worker.components:Pool",)  # start the thread after the pool has forked

    def __init__(self, worker: Any, **options: Any) -> None:
        super().__init__(worker, **options)
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        self._scheduler: Any = None

    def include_if(self, worker: Any) -> bool:
        # Any value is validated, because a misspelled `in_workers` would leave no scheduler.
        return bool(worker.app.conf.get("raftmq_beat"))

    def start(self, worker: Any) -> None:
        """Start the thread. Raises `ConfigError` if an option or the broker is unsuitable."""
        from kombu_transport.app.client import address_of_app
        from kombu_transport.beat import RaftMQScheduler
        from kombu_transport.beat.options import beat_options

        if not beat_options(worker.app).in_workers:
            return
        address_of_app(worker.app)
        self._scheduler = RaftMQScheduler(worker.app)
        self._thread = threading.Thread(target=self._run, name="raftmq-beat", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        scheduler, delay = self._scheduler, 0.0
        scheduler.app.set_current()
        while not self._stopping.wait(delay):
            try:
                delay = scheduler.tick()
            except Exception:  # the worker must keep running tasks
                if not self._stopping.is_set():
                    logger.exception("beat: the scheduler failed, and restarts shortly")
                scheduler.duties.resign()
                delay = RESTART_DELAY_S
        scheduler.close()

    def close(self, worker: Any) -> None:
        """Resign when the shutdown begins, because running tasks can delay `stop` for long."""
        if self._thread is not None and not self._stopping.is_set():
            self._stopping.set()
            self._scheduler.duties.withdraw()

    def stop(self, worker: Any) -> None:
        self.close(worker)
        if self._thread is not None:
            self._thread.join(STOP_TIMEOUT_S)

    terminate = stop
