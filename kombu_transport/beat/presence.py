"""Reports that a beat scheduler of any kind is running, so that a health check notices its end.

A separate thread opens a session for each report, and takes no lock. The scheduler therefore
neither waits for a report nor is affected by its failure.
"""

import os
import socket
import threading
import time
from functools import partial
from typing import Any, Final

from celery.utils.log import get_logger

from broker.client.scheduler_presence import Presence, record_presence
from broker.errors import ConfigError, RaftMQError, Unavailable
from broker.system.background import daemon_thread
from kombu_transport.beat.options import beat_options
from kombu_transport.beat.scheduler import RaftMQScheduler
from kombu_transport.runtime.client import link_of_app
from kombu_transport.runtime.link import create_client, is_exiting

logger = get_logger(__name__)

REPORT_S: Final = 30.0
"""Interval between reports."""
RETRY_S: Final = 5.0
"""Interval between attempts during an outage, and between checks of a standby's state."""


def start_presence(scheduler: Any) -> None:
    """Report a scheduler's presence while it ticks, until the calling thread ends."""
    report = partial(_report_regularly, threading.current_thread(), scheduler, _Ticks(scheduler))
    daemon_thread(report, "raftmq-beat-presence").start()


class _Ticks:
    """Observes a scheduler's loop, because its process can outlive a hung query or lock."""

    def __init__(self, scheduler: Any) -> None:
        self._tick, self._due = scheduler.tick, time.monotonic()
        scheduler.tick = self._tick_and_note

    @property
    def is_overdue(self) -> bool:
        return time.monotonic() > self._due + REPORT_S

    def _tick_and_note(self, *args: Any, **options: Any) -> Any:
        interval = self._tick(*args, **options)
        self._due = time.monotonic() + max(interval or 0, 0)
        return interval


def _report_regularly(owner: threading.Thread, scheduler: Any, ticks: _Ticks) -> None:
    is_own, has_failed = isinstance(scheduler, RaftMQScheduler), False
    while owner.is_alive():
        delay_s = RETRY_S
        try:
            is_standby = is_own and not scheduler.duties.is_active()  # as every worker may be
            if not (is_standby or ticks.is_overdue):
                _report(scheduler.app, "" if is_own else type(scheduler).__name__)
                delay_s, has_failed = REPORT_S, False
        except (RaftMQError, OSError) as error:
            if not (has_failed or is_exiting()):
                logger.warning("beat: cannot report that this scheduler is running: %s", error)
            delay_s, has_failed = RETRY_S if isinstance(error, Unavailable) else REPORT_S, True
        time.sleep(delay_s)


def _report(app: Any, other: str) -> None:
    try:
        name = beat_options(app).name
    except ConfigError:  # other schedulers do not need the setting
        name = str(app.main or "celery")
    link = link_of_app(app, "beat-presence")
    with create_client(link.address, link.options) as client:
        process = f"{socket.gethostname()}:{os.getpid()}"
        record_presence(client.results, name, Presence(int(time.time() * 1000), process, other))
