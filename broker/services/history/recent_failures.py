"""The causes of each task's failures in the last few minutes, and its recovery, for health checks.

Like `RecentRetries`, this is not checkpointed and no command depends on it. Without it, a warning
names the last error instead of the most frequent cause, and needs more successes to clear.
"""

import zlib
from collections import Counter, OrderedDict
from dataclasses import dataclass, field
from typing import Final

from broker.services.history.trends import MINUTE_MS
from broker.tasks.model.failure_causes import cause_of
from broker.wire.status import RECENT_MS
from broker.wire.task_ends import TaskEnd

TASKS_MAX: Final = 500
"""Maximum number of failing task names that a shard tracks per minute. Others are ignored."""
CAUSES_MAX: Final = 16
"""Maximum number of causes per task and minute.

A further cause reduces all counts by one instead of being added (the Misra-Gries algorithm), so
that unique messages cannot crowd out a frequent cause. The counts are then lower bounds.
"""
FAILED_IDS_MAX: Final = 5000
"""Number of a shard's latest failures whose reruns are recognized."""

_Task = tuple[str, str]


@dataclass(slots=True)
class TaskFailures:
    """One task's failures in one minute."""

    causes: dict[str, int] = field(default_factory=dict)  #: by `cause_of`
    reruns: int = 0  #: successful reruns since the last of these failures


class RecentFailures:
    """The recent failures of one shard, by virtual host and task name."""

    def __init__(self) -> None:
        self._minutes: dict[int, dict[_Task, TaskFailures]] = {}  #: oldest first
        self._failed: OrderedDict[int, None] = OrderedDict()  #: see `_digest`; oldest first

    def count_failure(self, vhost: str, end: TaskEnd, now_ms: int) -> None:
        """Count a run that failed permanently."""
        self._failed[_digest(vhost, end.task, end.task_id)] = None
        if len(self._failed) > FAILED_IDS_MAX:
            self._failed.popitem(last=False)
        minute = now_ms // MINUTE_MS
        if minute not in self._minutes:
            self._minutes = {**self._recent(now_ms), minute: {}}
        tasks, key = self._minutes[minute], (vhost, end.task)
        if key not in tasks:
            if len(tasks) >= TASKS_MAX:
                for earlier in self._minutes.values():  # their reruns predate this failure
                    earlier.pop(key, None)
                return
            tasks[key] = TaskFailures()
        own, cause = tasks[key], cause_of(end)
        own.reruns = 0
        if cause in own.causes or len(own.causes) < CAUSES_MAX:
            own.causes[cause] = own.causes.get(cause, 0) + 1
        else:
            own.causes = {each: count - 1 for each, count in own.causes.items() if count > 1}

    def count_rerun(self, vhost: str, end: TaskEnd) -> None:
        """Count a successful run that passes `is_rerun`, if its parent is a failed run of the task.

        The ID alone is no proof, because applications derive version 5 UUIDs too.
        """
        if _digest(vhost, end.task, end.parent_id) not in self._failed:
            return
        for tasks in reversed(self._minutes.values()):
            if (own := tasks.get((vhost, end.task))) is not None:
                own.reruns += 1
                return

    def erase_causes(self, vhost: str) -> None:
        """Discard a virtual host's causes, because they may contain personal data."""
        for tasks in self._minutes.values():
            for (its_vhost, _), own in tasks.items():
                if its_vhost == vhost:
                    own.causes = {}

    def snapshot(self, now_ms: int) -> dict[_Task, dict[int, TaskFailures]]:
        """Return a copy of each task's failures, keyed by the start of the minute, oldest first."""
        found: dict[_Task, dict[int, TaskFailures]] = {}
        for minute, tasks in self._recent(now_ms).items():
            for key, own in tasks.items():
                copy = TaskFailures(own.causes.copy(), own.reruns)
                found.setdefault(key, {})[minute * MINUTE_MS] = copy
        return found

    def _recent(self, now_ms: int) -> dict[int, dict[_Task, TaskFailures]]:
        first = (now_ms - RECENT_MS) // MINUTE_MS
        return {minute: tasks for minute, tasks in self._minutes.items() if minute >= first}


def _digest(vhost: str, task: str, id: str) -> int:
    """Return a number in place of a task's ID, which may be long or contain personal data."""
    return zlib.crc32(f"{vhost} {task} {id}".encode())


def most_frequent_cause(minutes: dict[int, TaskFailures], since_ms: int) -> tuple[str, int]:
    """Return the most frequent cause in the minutes that end after `since_ms`, and its count.

    Return ("", 0) if there is none.
    """
    counts: Counter[str] = Counter()
    for start_ms, failures in minutes.items():
        if start_ms + MINUTE_MS > since_ms:
            counts.update(failures.causes)
    return max(counts.items(), key=lambda each: each[1], default=("", 0))
