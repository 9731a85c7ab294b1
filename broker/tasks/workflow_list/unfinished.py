"""Finds the workflows that still have a task in the queues."""

from collections.abc import Sequence
from typing import Final

from broker.wire.live_tasks import LiveFilter, Stage
lazy from broker.client.client import Client

SCANNED_MAX: Final = 2000
SEARCHED_MAX: Final = 100_000
"""Number of in-flight, waiting and delayed tasks each that `unfinished_roots` lists or searches."""
FOLLOW_UP_MS: Final = 3_600_000
"""A task with a later ETA, such as a reminder, does not keep its workflow unfinished."""


def unfinished_roots(client: Client, among: Sequence[str] = ()) -> tuple[set[str], bool]:
    """Return the root IDs of the tasks in the queues, and whether all tasks were read.

    With `among`, the nodes skip other roots, which lets the scan cover far more tasks.
    """
    roots: set[str] = set()
    is_complete = True
    # In lifecycle order, so that a task that advances during the scan is still found.
    for stage in (Stage.DELAYED, Stage.WAITING, Stage.IN_FLIGHT):
        after: Sequence[int] | None = ()
        left = SEARCHED_MAX if among else SCANNED_MAX
        while after is not None and left > 0:
            wanted = LiveFilter(root_ids=tuple(id for id in among if id not in roots))
            if among and not wanted.root_ids:
                return roots, True
            step = client.tasks.scan(stage, wanted, after=after, limit=1000)
            after, left = step.next, left - max(1, step.scanned if among else len(step.rows))
            for row in step.rows:
                if row.retries or row.due_ms < step.now_ms + FOLLOW_UP_MS:
                    roots.add(row.root_id or row.task_id)
        is_complete &= after is None
    return roots, is_complete
