"""Prefetches the states of a group's tasks, so that polling a group takes few requests.

Celery polls the tasks of a group one by one, in the order in which it registered them. It also
polls a chord's header, before it waits for the body and periodically while it waits.
"""

import time
from collections.abc import Container
from math import inf
from typing import Any

from celery import states

PREFETCH_STATES_MAX = 2000
"""Maximum number of group member states that are prefetched in one request."""

CREDIT_PER_POLL = 2
"""Number of states that may be prefetched for each state that is polled.

Prefetching spends this credit, so the work stays linear even if most prefetched states expire
unused, as they do if the caller is slow, skips around, or stops at the first unfinished task.
"""

PREFETCH_TTL_S = 1.0
"""Seconds for which the prefetched states of a group's tasks can be used.

Threads that are waiting for those tasks receive updates without this delay.
"""


class MemberStates:
    """A backend's prefetched states. Each is used at most once, and is discarded when:

    - it is older than `PREFETCH_TTL_S`;
    - a task has failed since, because this one may have caused the failure;
    - it is unfinished and another task has finished since, which may have depended on this one;
    - the caller starts a new pass over the group.
    """

    def __init__(self, backend: Any) -> None:
        self._backend = backend
        #: The time of the read and the state, which is None once used, by task ID.
        self._states: dict[Any, tuple[float, Any]] = {}
        self._last_id: Any = None
        self._credit = PREFETCH_STATES_MAX
        #: A snapshot of the pending task IDs in order of registration, and the position of each.
        self._order: tuple[list[Any], dict[Any, int]] = [], {}

    def take(self, task_id: Any) -> Any:
        """Return a member's state, or None if the caller must read it from the cluster."""
        consumer = self._backend.result_consumer
        self._credit = min(self._credit + CREDIT_PER_POLL, PREFETCH_STATES_MAX)
        since = max(time.monotonic() - PREFETCH_TTL_S, consumer.failed_at)
        read_at, meta = self._states.pop(task_id, (-inf, None))
        previous, self._last_id = self._last_id, task_id
        if read_at >= since and meta is None and task_id != previous:  # a new pass
            self._states, read_at = {}, -inf
        if read_at < since:
            read_at, meta = self._prefetch(task_id, since)
        if meta is not None and meta["status"] in states.READY_STATES:
            return meta  # AsyncResult caches final states
        self._states[task_id] = (read_at, None)  # so that polling one task does not read all
        return meta if read_at > consumer.finished_at else None

    def discard(self, task_id: Any) -> None:
        """Discard one task's state."""
        self._states.pop(task_id, None)

    def clear(self) -> None:
        """Discard all states."""
        self._states = {}

    def _prefetch(self, task_id: Any, since: float) -> tuple[float, Any]:
        backend, now = self._backend, time.monotonic()
        # Iterate over a copy, because other threads modify the dictionary.
        fresh = {id: one for id, one in list(self._states.items()) if one[0] >= since}
        ids = [task_id, *self._neighbors(task_id, fresh)]
        self._credit = max(0, self._credit - len(ids))
        values = backend.mget([backend.get_key_for_task(id) for id in ids])
        pending = {"status": states.PENDING, "result": None}
        for id, value in zip(ids, values, strict=True):
            fresh[id] = (now, backend.decode_result(value) if value else pending)
        wanted = fresh.pop(task_id)
        self._states = fresh
        return wanted

    def _neighbors(self, task_id: Any, fresh: Container[Any]) -> list[Any]:
        """Return the unread pending tasks that follow a task, or else those that precede it."""
        pending, count = self._backend._pending_results.weak, self._credit
        ids, positions = self._order
        if task_id not in positions:
            ids = list(pending)
            positions = dict(zip(ids, range(len(ids)), strict=True))
            self._order = ids, positions
        if (at := positions.get(task_id)) is None:  # another thread has received its result
            return []

        def unread(start: int, end: int) -> list[Any]:
            return [id for id in ids[start:end] if id in pending and id not in fresh]

        return unread(at + 1, at + 1 + count) or unread(max(0, at - count), at)
