"""Detects expired and removed tasks, so that `get()` raises even if no worker is running.

A waiting caller looks up its tasks in the broker every few seconds and stores `REVOKED` itself.
Errbacks, signals and chords still require a worker.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

from celery import states
from celery.exceptions import BackendStoreError, TaskRevokedError

from broker.client import Client
from broker.client.queues.messages import Found, Removed
from broker.client.tasks import status
from broker.client.tasks.status import Evidence, Status
from broker.errors import RaftMQError
from broker.wire.queues import removal_reason
from kombu_transport.errors import ResultsUnavailable

logger = logging.getLogger(__name__)

CHECK_S: Final = 3.0
CHECKED_MAX: Final = 256
"""Maximum number of tasks per check. Larger groups are checked round-robin."""
TIMEOUT_S: Final = 1.0


class RemovedTaskCheck:
    """A periodic check for removed tasks, called about once per second while a caller waits.

    The instance is stored on the result, so its timer keeps running across repeated short waits.
    """

    def __init__(self) -> None:
        self._due = time.monotonic() + CHECK_S
        self._unchecked: deque[str] = deque()
        self._suspects: dict[str, str] = {}
        """Tasks that appeared removed in the last check. Their state is stored only if the next
        check agrees, because a message may be moving between queues, and a worker may finalize it
        first.
        """

    @property
    def is_due(self) -> bool:
        """Whether a call would query the broker now."""
        return time.monotonic() >= self._due

    def __call__(self, backend: Any, result: Any) -> None:
        if not self.is_due:
            return
        if not self._unchecked:
            self._unchecked.extend(dict.fromkeys(_unfinished_ids(result)))
        count = min(CHECKED_MAX, len(self._unchecked))
        ids = [*self._suspects, *(self._unchecked.popleft() for _ in range(count))]
        try:
            removed = find_removed_tasks(backend.client, ids)
            for id in removed.keys() & self._suspects.keys():
                backend.store_result(id, TaskRevokedError(removed[id]), states.REVOKED)
        except (RaftMQError, ResultsUnavailable, BackendStoreError) as error:
            logger.debug("cannot check whether awaited tasks were removed: %s", error)
        else:
            new = (item for item in removed.items() if item[0] not in self._suspects)
            self._suspects = dict(islice(new, CHECKED_MAX))
        self._due = time.monotonic() + CHECK_S


def _unfinished_ids(result: Any) -> Iterator[str]:
    """Yield the ids of a result's unfinished tasks, including its parents.

    Parents are included because `get()` checks them too.
    """
    left, seen = [result], set()
    while left:
        each = left.pop()
        if each is None or id(each) in seen:
            continue
        seen.add(id(each))
        left.append(getattr(each, "parent", None))
        if not hasattr(each, "_cache"):
            left += reversed(each.results)
        elif each._cache is None:
            yield str(each.id)


def find_removed_tasks(client: Client, task_ids: list[str]) -> dict[str, str]:
    """Find out which of the given tasks will never run, and return the reasons by task id."""
    traced = client.trace_tasks(task_ids, timeout=TIMEOUT_S)
    waiting: dict[str, list[int]] = {}
    for place in (place for places in traced.values() for place in places):
        if isinstance(place, Found):
            waiting.setdefault(place.queue, []).append(place.id)
    evidence: dict[str, list[Evidence]] = {id: [] for id in traced}
    reasons: dict[str, str] = {}
    shown: set[tuple[str, int]] = set()  # a page of large messages may be truncated
    for queue, ids in waiting.items():
        page = client.browse(queue, ids=ids, limit=len(ids), preview=0, timeout=TIMEOUT_S)
        for message in page.messages:
            if message.task_id in evidence:
                evidence[message.task_id].append(
                    status.message_evidence(message, has_consumers=False)
                )
                reasons[message.task_id] = "revoked" if message.revoked else "expired"
                shown.add((queue, message.id))
    for id, places in traced.items():
        unshown = (p for p in places if isinstance(p, Found) and (p.queue, p.id) not in shown)
        evidence[id] += [status.location_evidence(place.queue, place.state) for place in unshown]
        for removed in (place for place in places if isinstance(place, Removed)):
            evidence[id].append(status.removal_evidence(removed.ending))
            reasons[id] = removal_reason(removed.ending, removed.detail)
    decided = ((id, status.decide(found).status) for id, found in evidence.items())
    return {id: reasons[id] for id, found in decided if found is Status.REVOKED}
