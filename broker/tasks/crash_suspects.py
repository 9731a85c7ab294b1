"""Attributes crashes of whole workers to the tasks that they were running, for health checks.

A shard records which messages a lost worker had in flight, but with late acknowledgement not which
of them had started. A message becomes a *suspect* once a worker reports that a run of it started
and never ended. Every lost worker that had the message then counts, including the first and the
latest, whose crashes no worker has reported.

Suspects are not checkpointed and no command depends on them. A restarted node learns of them again
at their next crash.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from broker.wire.tasks import GoneWorker

SUSPECTS_MAX: Final = 1000
"""Maximum number of suspects per shard. The one that was reported longest ago is dropped first."""


class CrashSuspects:
    """The messages of one shard that were running when a worker crashed."""

    def __init__(self) -> None:
        self._tasks: dict[tuple[str, int], str] = {}  #: task names by (queue, message ID)

    def add(self, queue: str, message: int, task: str) -> None:
        self._tasks.pop((queue, message), None)
        self._tasks[queue, message] = task
        if len(self._tasks) > SUSPECTS_MAX:
            del self._tasks[next(iter(self._tasks))]

    def crash_times(self, gone: Iterable[GoneWorker]) -> dict[tuple[str, str], list[int]]:
        """Return when workers were lost with each task, by virtual host and task name."""
        times: dict[tuple[str, str], list[int]] = {}
        for worker in gone:
            if worker.goodbye:
                continue
            names = {each.task for each in worker.tasks}
            if self._tasks:
                places = ((each.queue, each.message) for each in worker.went_back)
                names.update(self._tasks.get(place, "") for place in places)
            for name in names - {""}:
                times.setdefault((worker.vhost, name), []).append(worker.at_ms)
        return times
