"""Finds the dead letters whose tasks were never finalized, so that their errbacks have not run.

A task that expires or is dropped is not finalized if its queue has not had a worker yet, because
that may be a delay queue. Only the history shows this later, because it lacks the task's removal.
"""

import time
from contextlib import suppress
from functools import cached_property
from itertools import islice
from typing import Final, NamedTuple

from broker.client.queues.statuses import own_queues
from broker.client.tasks.gaps import SLACK_MS, complete_since
from broker.errors import Refused
from broker.wire.queues import MessageView, Reason
from broker.wire.task_ends import FAILED, EndState, sanitize_name
from broker.wire.tasks import TaskFilter
lazy from broker.client.client import Client

ENDS_MAX: Final = 200_000
"""Maximum number of failed and removed tasks that are read. With more, all count as finalized."""
WITHOUT_RUN: Final = (Reason.EXPIRED, Reason.MAXLEN, Reason.MOVED)


class _Ends(NamedTuple):
    """The IDs of all tasks of `queues` that failed or were removed during `period_ms`."""

    task_ids: frozenset[str] = frozenset()
    queues: frozenset[str] = frozenset()
    period_ms: range = range(0)


class UnfinalizedLetters:
    """Checks dead letters against the history, which it reads at most once."""

    def __init__(self, client: Client) -> None:
        self._client = client

    def __contains__(self, letter: MessageView) -> bool:
        """Return whether a task certainly has neither run nor been finalized."""
        deaths = [(e.get("reason"), e.get("queue"), e.get("time")) for e in letter.deaths]
        if letter.state == "parked" or not deaths:  # without any, an operator has moved it here
            reason = letter.reason or Reason.MOVED
            deaths.append((reason, letter.queue, letter.published_ms // 1000))
        if any(reason not in WITHOUT_RUN for reason, _, _ in deaths):
            return False
        known = self._ends
        return sanitize_name(letter.headers.get("id")) not in known.task_ids and all(
            str(queue) in known.queues and isinstance(at_s, int) and at_s * 1000 in known.period_ms
            for _, queue, at_s in deaths
        )

    @cached_property
    def _ends(self) -> _Ends:
        now_ms, tasks = int(time.time() * 1000), self._client.tasks
        with suppress(Refused):
            # Read the queues first, because they count a removal until it has been recorded.
            settled = frozenset(
                each.name
                for each in own_queues(self._client)
                if not (each.unfinalized or each.departing or each.is_partial)
            )
            ended = tasks.runs(TaskFilter(states=(*FAILED, EndState.REVOKED)))
            ids = frozenset(run.task_id for run in islice(ended, ENDS_MAX))
            if next(ended, None) is None and (size := tasks.size()).keep_ms:
                since_ms = max(complete_since(size)[0], now_ms - size.keep_ms + SLACK_MS)
                return _Ends(ids, settled, range(since_ms, now_ms))
        return _Ends()
