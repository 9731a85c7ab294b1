"""The real scheduler on a real node, with a clock that the test advances."""

import uuid
from datetime import datetime, timedelta
from typing import Any

from celery import Celery

from broker.client import Client
from kombu_transport.beat import RaftMQScheduler

LEASE_S = 600.0
"""The lease runs in real time. If it were overdue, hours of simulated time would pass unserved."""


class SimulatedBeat:
    """An application in its own virtual host. Each entry's task is named after the entry."""

    def __init__(self, url: str, now: datetime, schedules: dict[str, Any], **settings: Any) -> None:
        self.now, self.url = now, f"{url.rstrip('/')}/beat-{uuid.uuid4().hex}"
        self.app = Celery("simulated", broker=self.url, set_as_current=False)
        entries = {name: {"task": name, "schedule": each} for name, each in schedules.items()}
        settings["raftmq_beat"] = {"ttl": LEASE_S, **settings.get("raftmq_beat", {})}
        self.app.conf.update(beat_schedule=entries, result_expires=None, **settings)
        self.app.now = lambda: self.now.astimezone(self.app.timezone)
        self.sent: dict[str, list[datetime]] = {name: [] for name in schedules}
        self._schedulers: list[RaftMQScheduler] = []

    def start(self, kind: type[RaftMQScheduler] = RaftMQScheduler) -> RaftMQScheduler:
        """Start a new scheduler, closing the previous one."""
        beat = self

        class Recording(kind):  # type: ignore[misc, valid-type]
            edit_interval = 86_400.0  # edits happen between ticks, so skip the idle ones

            def send_task(self, name: str, *args: Any, **options: Any) -> Any:
                result = super().send_task(name, *args, **options)
                beat.sent.setdefault(name, []).append(beat.now)
                return result

        if self._schedulers:
            self._schedulers.pop().close()
        self._schedulers.append(Recording(self.app))
        return self._schedulers[0]

    def run_until(self, end: datetime) -> None:
        """Advance the clock to `end`, sending every task due up to and including that time."""
        for _ in range(100_000):
            wait = timedelta(seconds=self._schedulers[0].tick())
            assert self._schedulers[0].duties.is_active(), "the scheduler has lost its lease"
            if wait and self.now >= end:
                return
            self.now = min(self.now + wait, end)
            assert sum(map(len, self.sent.values())) < 2000, "the scheduler sends without pause"
        raise AssertionError("the scheduler does not advance")

    def queued(self) -> list[Any]:
        """Remove the messages that the broker has accepted, and return their headers."""
        with self.app.connection() as connection:
            channel = connection.default_channel
            messages = iter(lambda: channel.basic_get("celery", no_ack=True), None)
            return [message.headers for message in messages]

    def client(self) -> Client:
        return Client(self.url)

    def __enter__(self) -> SimulatedBeat:
        return self

    def __exit__(self, *_: object) -> None:
        for scheduler in self._schedulers:
            scheduler.close()
        with self.app.connection() as connection:
            connection.default_channel.queue_delete("celery")
        self.app.close()
