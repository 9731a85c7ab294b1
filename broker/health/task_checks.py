"""Detects failing, slow, crashing and retrying tasks, and lost workers.

The health checks in `tasks.py` and the metrics behind their alerts both use these functions.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from broker.text.formatting import age_text, duration_text, excerpt, percent_text
from broker.wire.status import FAILING_SHARE, GONE_MS, RECENT_MS, NodeStatus, ShardTasks, TaskStatus
from broker.wire.task_ends import CRASH_ERROR
from broker.wire.tasks import DAY_MS, FINE_MS, Deploy, GoneWorker, merged_workers

FAILED_LEAST: Final = 5
IN_A_ROW: Final = 3
"""Number of consecutive failures after which a rarely run task is reported as failing.

The report ends one day after the last failure.
"""
TIMED_LEAST: Final = 20
SLOWER: Final = 3.0
SLOWER_S: Final = 1.0
"""Minimum increase in a task's average run time, in seconds, for it to be reported as slow.

The task must also take at least `SLOWER` times as long as usual.
"""
CRASHES_LEAST: Final = 5
RETRIES_LEAST: Final = 100
RETRIES_PER_END: Final = 3
"""Minimum number of retries per finished run for a task to be reported as a retry storm.

The task must also have at least `RETRIES_LEAST` recent retries.
"""
AFTER_DEPLOY_MS: Final = 15 * 60_000
"""A problem that starts within this time after a deploy is attributed to that deploy."""
SHOWN_MAX: Final = 5
"""Maximum number of tasks reported per check. The last warning says how many were omitted."""


class TaskWarning(NamedTuple):
    """A warning message and the task history filters that select the affected runs."""

    text: str
    about: dict[str, str]


def failing_share(task: TaskStatus, now_ms: int) -> float:
    """Return a task's failure rate as a fraction, or 0 if it does not warrant a warning."""
    if task.failing_since_ms is None:
        return 0.0
    if task.failed >= FAILED_LEAST and task.failed * FAILING_SHARE >= task.ended:
        return task.failed / task.ended
    is_recent = (task.failed_ms or 0) > now_ms - DAY_MS
    return 1.0 if task.failed_in_a_row >= IN_A_ROW and is_recent else 0.0


def slowdown(task: TaskStatus) -> float:
    """Return the ratio of a task's recent to usual run time, or 0 if no warning is needed."""
    if min(task.timed, task.usual_timed) < TIMED_LEAST:
        return 0.0
    mean_s, usual_s = task.ran_s / task.timed, max(task.usual_ran_s / task.usual_timed, 1e-6)
    return mean_s / usual_s if mean_s >= max(SLOWER * usual_s, usual_s + SLOWER_S) else 0.0


def crash_loop_size(task: TaskStatus) -> int:
    """Return how many times a task crashed recently, or 0 if that does not warrant a warning."""
    is_loop = task.crashed >= CRASHES_LEAST or task.crashed_workers > 0
    return max(task.crashed, task.crashed_workers) if is_loop else 0


def retry_storm_size(task: TaskStatus) -> int:
    """Return how many times a task retried recently, or 0 if that does not warrant a warning."""
    return task.retried if task.retried >= max(RETRIES_LEAST, RETRIES_PER_END * task.ended) else 0


def crash_loops(
    shards: Mapping[int, ShardTasks], *, for_webhook: bool = False
) -> list[TaskWarning]:
    """Return warnings for tasks that keep crashing their process or worker, worst first."""
    now_ms, troubles = _now_ms(shards), []
    for task in _worst_first(shards, crash_loop_size):
        if task.crashed_workers >= task.crashed:
            what = f"may be crashing workers: {task.crashed_workers:,} were lost with it"
            text, since_ms = f"{what} in the last hour", now_ms - GONE_MS
        else:
            text, since_ms = f"has crashed {_recent_times(task.crashed)}", now_ms - RECENT_MS
        about = {"vhost": task.vhost, "task": task.task, "since": str(since_ms)}
        troubles.append(TaskWarning(f"{_name(task)} {text}.", {**about, "error": CRASH_ERROR}))
    return troubles if for_webhook else _truncate_warnings(troubles, "keep crashing")


def retry_storms(
    shards: Mapping[int, ShardTasks], *, for_webhook: bool = False
) -> list[TaskWarning]:
    """Return warnings for tasks that retry far more often than they finish, worst first."""
    since, troubles = str(_now_ms(shards) - RECENT_MS), []
    for task in _worst_first(shards, retry_storm_size):
        about = {"vhost": task.vhost, "task": task.task, "since": since, "state": "retry"}
        text = f"{_name(task)} was retried {_recent_times(task.retried)}."
        troubles.append(TaskWarning(text, about))
    return troubles if for_webhook else _truncate_warnings(troubles, "keep retrying")


def _worst_first(
    shards: Mapping[int, ShardTasks], size_of: Callable[[TaskStatus], int]
) -> list[TaskStatus]:
    tasks = _merge_shards(task for task in _tasks(shards) if size_of(task))
    return sorted(tasks, key=lambda each: (-size_of(each), each.task))


def _recent_times(count: int) -> str:
    return f"{count:,} times in the last {RECENT_MS // 60_000} minutes"


def failing_tasks(
    shards: Mapping[int, ShardTasks],
    *,
    for_webhook: bool = False,
    is_crash_loop_muted: Callable[[str, str], bool] = lambda vhost, task: False,
) -> list[TaskWarning]:
    """Return warnings for failing tasks, ordered by number of failures."""
    now_ms = _now_ms(shards)
    # Filter before merging, because a task can be healthy in one queue and failing in another.
    tasks = _merge_shards(task for task in _tasks(shards) if failing_share(task, now_ms))
    troubles = []
    for task in sorted(tasks, key=lambda each: (-each.failed, each.task)):
        kind, _, message = task.cause.partition(": ")
        if not task.cause:
            kind, message = task.error, task.message.partition("\n")[0]
        is_loop = kind == CRASH_ERROR and crash_loop_size(task)
        if is_loop and not (for_webhook or is_crash_loop_muted(task.vhost, task.task)):
            continue  # `crash_loops` reports the same problem
        since_ms, name = task.failing_since_ms or 0, _name(task)
        deploy = _deploy_before(shards, task.vhost, since_ms + FINE_MS)
        if task.failed >= FAILED_LEAST:
            what = f"{name} has been failing"
            when = f" for {age_text((now_ms - since_ms) / 1000)}"
            share = f" ({percent_text(task.failed / task.ended)} of runs)"
        else:
            what = f"The last {task.failed_in_a_row} runs of {name} failed"
            when, share = f", starting {age_text((now_ms - since_ms) / 1000)} ago", ""
        if deploy is not None:
            when, since_ms = f" since deploy {excerpt(deploy.name)}", min(since_ms, deploy.at_ms)
        message = message.removesuffix(" Job: #.")  # Celery appends this when a process dies
        error = excerpt(kind if for_webhook else ": ".join(filter(None, (kind, message))), 120)
        about = {"vhost": task.vhost, "task": task.task, "since": str(since_ms), "state": "failed"}
        period = "" if error.endswith(".") else "."  # a truncated excerpt already ends with dots
        troubles.append(TaskWarning(f"{what}{when}{share}: {error}{period}", about))
    return troubles if for_webhook else _truncate_warnings(troubles, "are failing")


def slow_tasks(shards: Mapping[int, ShardTasks], *, for_webhook: bool = False) -> list[TaskWarning]:
    """Return warnings for tasks that have slowed down, largest slowdown first."""
    now_ms, troubles = _now_ms(shards), []
    tasks = _merge_shards(task for task in _tasks(shards) if slowdown(task))
    for task in sorted(tasks, key=lambda each: (-slowdown(each), each.task)):
        deploy = _deploy_before(shards, task.vhost, now_ms)
        when = "recently" if deploy is None else f"since deploy {excerpt(deploy.name)}"
        mean_s, usual_s = task.ran_s / task.timed, task.usual_ran_s / task.usual_timed
        mean, usual = duration_text(mean_s), duration_text(usual_s)
        takes = f"has averaged {mean} {when}, up from the usual {usual}"
        text = f"{_name(task)} {takes}."
        about = {"vhost": task.vhost, "task": task.task, "since": str(now_ms - RECENT_MS)}
        troubles.append(TaskWarning(text, about))
    return troubles if for_webhook else _truncate_warnings(troubles, "are slow")


def gone_workers(shards: Mapping[int, ShardTasks]) -> list[GoneWorker]:
    """Return the workers that died or lost tasks in the last hour, most recent first."""
    return merged_workers(each for shard in shards.values() for each in shard.workers)


def filter_by_vhosts(
    shards: Mapping[int, ShardTasks], vhosts: frozenset[str]
) -> dict[int, ShardTasks]:
    """Filter the shards' task statistics to the given virtual hosts."""
    return {
        number: ShardTasks(
            now_ms=shard.now_ms,
            tasks=[each for each in shard.tasks if each.vhost in vhosts],
            workers=[each for each in shard.workers if each.vhost in vhosts],
            deploys=[each for each in shard.deploys if each.vhost in vhosts],
        )
        for number, shard in shards.items()
    }


def hide_error_messages(status: NodeStatus, may_read: Callable[[str], bool]) -> NodeStatus:
    """Reduce errors to their exception class, except in the virtual hosts that `may_read` accepts.

    Every status passes through this before it, or a warning derived from it, reaches a user.
    """

    def hide(task: TaskStatus) -> TaskStatus:
        if not (task.message or task.cause) or may_read(task.vhost):
            return task
        return replace(task, message="", cause=task.cause.partition(": ")[0])

    shards = status.tasks.items()
    return replace(
        status, tasks={at: replace(each, tasks=list(map(hide, each.tasks))) for at, each in shards}
    )


def _now_ms(shards: Mapping[int, ShardTasks]) -> int:
    return max((shard.now_ms for shard in shards.values()), default=0)


def _tasks(shards: Mapping[int, ShardTasks]) -> Iterator[TaskStatus]:
    return (task for shard in shards.values() for task in shard.tasks)


def _merge_shards(tasks: Iterable[TaskStatus]) -> list[TaskStatus]:
    """Merge per-shard statistics into one entry per task."""
    known: dict[tuple[str, str], TaskStatus] = {}
    summed: tuple[str, ...] = (
        "ended",
        "failed",
        "failed_in_a_row",
        "timed",
        "ran_s",
        "usual_timed",
        "usual_ran_s",
    )
    summed += ("retried", "crashed", "crashed_workers")
    for task in sorted(tasks, key=lambda each: each.failed_ms or 0):
        if (other := known.get((task.vhost, task.task))) is not None:
            sums = {name: getattr(task, name) + getattr(other, name) for name in summed}
            begins = [each.failing_since_ms for each in (task, other) if each.failing_since_ms]
            if task.cause == other.cause:
                sums["cause_count"] = task.cause_count + other.cause_count
            elif other.cause_count > task.cause_count:
                task = replace(task, cause=other.cause, cause_count=other.cause_count)
            task = replace(task, failing_since_ms=min(begins, default=None), **sums)
        known[task.vhost, task.task] = task
    return list(known.values())


def _deploy_before(shards: Mapping[int, ShardTasks], vhost: str, at_ms: int) -> Deploy | None:
    near = [
        each
        for shard in shards.values()
        for each in shard.deploys
        if each.vhost == vhost and at_ms - AFTER_DEPLOY_MS <= each.at_ms <= at_ms
    ]
    return near[-1] if near else None


def _name(task: TaskStatus) -> str:
    name = excerpt(task.task, 120)
    return name if task.vhost == "/" else f"{name} in virtual host '{excerpt(task.vhost)}'"


def _truncate_warnings(troubles: list[TaskWarning], verb: str) -> list[TaskWarning]:
    shown, more = troubles[:SHOWN_MAX], len(troubles) - SHOWN_MAX
    if more > 0:
        shown[-1] = shown[-1]._replace(text=f"{shown[-1].text} Other tasks that {verb}: {more}.")
    return shown
