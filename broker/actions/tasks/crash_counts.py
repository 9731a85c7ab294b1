"""Adds crashes to the task statistics, whose counters do not distinguish them from retries."""

from collections import Counter

from msgspec.structs import replace

from broker.errors import AccessRefused
from broker.wire.task_ends import CRASH_ERROR, EndState
from broker.wire.tasks import TaskFilter
lazy from broker.client import Client
lazy from broker.client.tasks.stats import TaskNumbers


def add_crashes(client: Client, numbers: TaskNumbers, until_ms: int) -> TaskNumbers:
    """Return `numbers` with each task's crashes, unless the user may not read the history.

    The search is cheap, because it skips every block of the history that has no crash.
    """
    wanted = TaskFilter(
        states=(EndState.RETRY,), error=CRASH_ERROR, since_ms=numbers.since_ms, until_ms=until_ms
    )
    try:
        causes = client.tasks.failures(wanted) if "retry" in numbers.total.states else []
    except AccessRefused:
        return numbers
    counts: Counter[str] = Counter()
    for cause in causes:
        counts[cause.task] += cause.count
    last_ms = {each.task: each.last_ms for each in sorted(causes, key=lambda each: each.last_ms)}
    tasks = [
        replace(
            each,
            # A crash may have been recorded since the statistics were read.
            crashed=min(counts[each.task], each.states.get("retry", 0)),
            crashed_ms=last_ms.get(each.task),
        )
        for each in numbers.tasks
    ]
    return replace(numbers, tasks=tasks)
