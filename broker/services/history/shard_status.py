"""The task and worker section of a node's status, for one shard."""

from collections import Counter
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from broker.core.shard.shard import Shard
from broker.services.history.machine import TaskMachine
from broker.services.history.recent_failures import TaskFailures, most_frequent_cause
from broker.services.history.recent_retries import Retries
from broker.services.history.statistics import encode_counts_by_vhost, with_slice
from broker.services.history.trends import Trend
from broker.wire.metadata import CLOSED_BY_RESTORE
from broker.wire.status import GONE_MS, RECENT_MS, ShardTasks, TaskStatus
from broker.wire.task_counts import COUNT_NAMES, decode_counts
from broker.wire.tasks import SPANS_MS, Deploy

DEPLOYS_SHOWN: Final = 50
VHOST_DEPLOYS_SHOWN: Final = 3
"""Number of deploy markers per virtual host that a status includes even beyond `DEPLOYS_SHOWN`."""


def snapshot_status(shard: Shard, now_ms: int) -> Callable[[], ShardTasks]:
    """Snapshot a shard, and return a function that builds its status from any thread."""
    machine = shard.machine[TaskMachine]
    numbers, history = machine.numbers, machine.history
    trends, start_ms, opened = (
        dict(numbers.trends),
        numbers.fine.start_ms,
        encode_counts_by_vhost(numbers.fine.open),
    )
    # Skip workers that have no disconnect reason and lost no tasks. A shard that had no leader at
    # the time does not learn the reason, which may have been a clean shutdown.
    seen = ShardTasks(
        now_ms=now_ms,
        workers=[
            replace(each, tasks=[], went_back=[])
            for each in machine.workers.since(now_ms - GONE_MS)
            if each.lost or (each.reason not in ("", CLOSED_BY_RESTORE) and not each.goodbye)
        ],
        history_tasks=history.run_count,
        history_bytes=history.bytes_since(0) + history.open_bytes,
    )

    deploys, retries = list(machine.deploys), machine.recent_retries.totals(now_ms)
    failures = machine.recent_failures.snapshot(now_ms)
    crashes = machine.crash_suspects.crash_loops(machine.workers.since(now_ms - GONE_MS), now_ms)

    def make() -> ShardTasks:
        counts = {vhost: decode_counts(names) for vhost, names in opened.items()}
        oldest_ms = now_ms - max(SPANS_MS.values())
        tasks = [
            _status(
                *key,
                trend,
                retries=retries.get(key, Retries()),
                failures=failures.get(key, {}),
                crashed_workers=crashes.get(key, 0),
                now_ms=now_ms,
            )
            for key, trend in with_slice(trends, counts, start_ms).items()
            if trend.last_ms >= oldest_ms
        ]
        return replace(seen, tasks=tasks, deploys=_recent(deploys))

    return make


def _recent(deploys: list[Deploy]) -> list[Deploy]:
    counts: Counter[str] = Counter()
    recent = []
    for age, deploy in enumerate(reversed(deploys)):
        counts[deploy.vhost] += 1
        if age < DEPLOYS_SHOWN or counts[deploy.vhost] <= VHOST_DEPLOYS_SHOWN:
            recent.append(deploy)
    return recent[::-1]


def _status(
    vhost: str,
    task: str,
    trend: Trend,
    *,
    retries: Retries,
    failures: dict[int, TaskFailures],
    crashed_workers: int,
    now_ms: int,
) -> TaskStatus:
    reruns = failures[max(failures)].reruns if failures else 0
    lately, failing = trend.recent(now_ms), None if trend.has_recovered(reruns) else trend.failing
    cause, cause_count = most_frequent_cause(failures, failing.at_ms) if failing else ("", 0)
    # Including runs from before the failures started would understate the failure rate.
    counted = failing if failing and failing.at_ms > now_ms - RECENT_MS else lately
    return TaskStatus(
        vhost=vhost,
        task=task,
        states=dict(zip(COUNT_NAMES, trend.states, strict=False)),
        ran_total_s=trend.ran_us / 1e6,
        ended=counted.ended,
        failed=counted.failed,
        failing_since_ms=failing.at_ms if failing else None,
        failed_in_a_row=trend.in_a_row,
        failed_ms=trend.failed_ms or None,
        error=trend.error,
        message=trend.message,
        timed=lately.timed,
        ran_s=lately.ran_us / 1e6,
        usual_timed=trend.usual.timed,
        usual_ran_s=trend.usual.ran_us / 1e6,
        retried=retries.retried,
        crashed=retries.crashed,
        crashed_workers=crashed_workers,
        cause=cause,
        cause_count=cause_count,
    )
