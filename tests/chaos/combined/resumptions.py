"""The invariants of resumable tasks, as functions of the steps that their runs recorded."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import NamedTuple

ITEMS = 12
"""The number of items that the task `export` processes, with a checkpoint after each."""


class Attempt(NamedTuple):
    """A run of the task `export`."""

    id: str
    start: int  #: the number of items in the checkpoint that it loaded
    items: list[int]
    is_handed_over: bool  #: a deploy or a pause stopped it while the cluster was available


def violations(attempts: list[Attempt], succeeded: set[str], unsaved: set[str]) -> Iterator[str]:
    """Yield each broken promise. `unsaved` has the tasks that a full cluster denied checkpoints."""
    by_id = defaultdict(list)
    for attempt in attempts:
        by_id[attempt.id].append(attempt)
    for id in sorted(succeeded):
        items = [item for attempt in by_id[id] for item in attempt.items]
        if skipped := sorted(set(range(ITEMS)) - set(items)):
            yield f"export {id} skipped the items {skipped}"
        # One run finished the task. The rest lost their process or connection, or were handed over.
        crashes = max(0, sum(not attempt.is_handed_over for attempt in by_id[id]) - 1)
        if (repeats := len(items) - len(set(items))) > crashes and id not in unsaved:
            yield f"export {id} repeated {repeats} items after {crashes} crashes: {items}"


def summarize(attempts: list[Attempt], unsaved: set[str]) -> Counter[str]:
    """Count the events without which the invariants would hold trivially."""
    steps = [(attempt.id, item) for attempt in attempts for item in attempt.items]
    return Counter(
        {
            "tasks": len({attempt.id for attempt in attempts}),
            "resumptions": sum(attempt.start > 0 for attempt in attempts),
            "handovers": sum(attempt.is_handed_over for attempt in attempts),
            "repeated items": len(steps) - len(set(steps)),
            "denied a checkpoint": len(unsaved),
        }
    )
