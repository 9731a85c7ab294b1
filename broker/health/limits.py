"""Health checks for the limits on things that accumulate.

Each such limit has a row here, and is measured in `broker.services.queues.limit_usage`, in
`broker.server.limit_usage` or through `NodeLimits`.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from broker.health.rules import WARNING, CheckInput, CheckResults, Scope, rule
from broker.health.text import queue_link, queue_names
from broker.wire.limit_usage import WARNING_RATIO, LimitUsage, is_near
from broker.wire.pressure import DELETE_RESULTS
from broker.wire.status import NodeStatus, QueueStatus, Signs


class Limited(NamedTuple):
    """The wording of a limit's warning."""

    items: str  #: what the limit counts
    remedy: str
    effect: str = "further ones are rejected"  #: what happens at the limit
    is_fixed: bool = False  #: no setting changes the limit


def _fixed(items: str, remedy: str, effect: str = "further ones are rejected") -> Limited:
    return Limited(items, remedy, effect, is_fixed=True)


_OVERFLOWS: Final = "messages are dropped or rejected, depending on `overflow`"
_REVOKES: Final = "earlier calls are revoked"
_STAY_PENDING: Final = "further ones stay PENDING"
_ADD_WORKERS: Final = "Add workers"

QUEUE_LIMITS: Final = {
    "ready_per_queue_max": Limited("ready and scheduled messages", _ADD_WORKERS),
    "max-length": Limited("ready messages", _ADD_WORKERS, _OVERFLOWS),
    "max-length-bytes": Limited("bytes of ready messages", _ADD_WORKERS, _OVERFLOWS),
    "volatile_messages_max": Limited("messages", "Check its consumer", "further ones are dropped"),
    "dedup_ids_per_queue_max": Limited(
        "deduplication IDs",
        "Shorten the deduplication window (existing IDs keep theirs)",
        "tasks with a new ID are rejected",
    ),
    "keys_per_queue": _fixed(
        "fairness keys", "Use fewer keys or more queues", "tasks with a new key are rejected"
    ),
    "joined_calls_per_queue": _fixed("joined calls of unique tasks", _ADD_WORKERS, _REVOKES),
    "calls_per_unique_id": _fixed(
        "waiting calls of one unique task", "Let the task run more often", _REVOKES
    ),
    "wait_lists_per_queue": _fixed(
        "groups of tasks that are set aside",
        "Deploy workers that can run them",
        "further tasks get one last delivery",
    ),
    "removed_messages_per_queue": _fixed(
        "removed messages that await sorting", "Wait before you remove more", _STAY_PENDING
    ),
    "unfinalized_per_queue": _fixed(
        "removed tasks that await a final state", "Start a worker for the queue", _STAY_PENDING
    ),
    "merged_calls_per_queue": _fixed(
        "merged calls that await a final state",
        _ADD_WORKERS,
        "further duplicates are rejected, and calls of unique tasks are revoked",
    ),
}

_RESUME: Final = "Resume some, or pause a queue instead"
_UNMUTE: Final = "Unmute some"
_ACKNOWLEDGE: Final = "Acknowledge them sooner"
_AWAIT_FEWER: Final = "Wait for fewer results at a time"

OTHER_LIMITS: Final = {
    "queues_max": Limited("queues", "Delete unused queues"),
    "exchanges_max": Limited("exchanges", "Delete unused exchanges"),
    "bindings_max": Limited("bindings", "Delete unused bindings"),
    "policies_max": Limited("policies", "Combine policies"),
    "sessions_max": Limited("sessions", "Check for applications that leak connections"),
    "users": _fixed("users", "Remove unused users"),
    "nodes": _fixed("nodes", "Remove unused nodes"),
    "paused_tasks": _fixed("paused task names", _RESUME),
    "paused_tasks_per_vhost": _fixed("paused task names", _RESUME),
    "mutes": _fixed("muted warnings", _UNMUTE),
    "mutes_per_vhost": _fixed("muted warnings", _UNMUTE),
    "results_per_shard_max": Limited(
        "results",
        f"Lower result_expires, let workers finish open chords, {DELETE_RESULTS}",
        "the oldest are evicted, so new tasks are rejected shortly before",
    ),
    "locks_per_shard_max": Limited("locks", "Release locks sooner"),
    "lock_waiters_per_shard_max": Limited("lock waiters", "Release locks sooner"),
    "cache_keys_per_shard_max": Limited("cached keys", "Use shorter TTLs"),
    "cache_sessions_per_shard_max": Limited("caching sessions", "Use one client per process"),
    "cache_value_bytes_max": Limited(
        "bytes of stored schedule entries",
        "Delete entries, shorten their arguments",
        "some new entries are rejected",
    ),
    "erasures_per_shard": _fixed("unfinished erasures", "Wait before you erase more"),
    "consumers_per_session_max": Limited("consumers", "Spread the queues over more workers"),
    "remembered_per_session_max": Limited(
        "tracked operations", "Make the client wait for its confirms more often"
    ),
    "leases_per_session_max": Limited("lock leases", "Use fewer combinations of TTL and domain"),
    "watched_per_session_max": Limited("awaited results", _AWAIT_FEWER),
    "watched_max": Limited("awaited results", _AWAIT_FEWER),
    "http_locks": _fixed("locks held over HTTP", "Spread the clients over more nodes"),
    "http_messages": _fixed("unacknowledged HTTP messages", _ACKNOWLEDGE),
    "http_message_bytes": _fixed("bytes of unacknowledged HTTP messages", _ACKNOWLEDGE),
}

_STATUS_METRICS: Final = {
    "results_per_shard_max": "max by (job) (raftmq_results)",
    "locks_per_shard_max": "max by (job) (raftmq_locks)",
    "cache_keys_per_shard_max": "max by (job) (raftmq_cache_keys)",
    "queues_max": "max by (job) (raftmq_queues)",
    "sessions_max": "sum by (job) (raftmq_sessions)",
}
"""The PromQL for the usage of the limits that even nodes without `Signs.limits` report."""


def _usage_in_status(status: NodeStatus) -> Iterator[LimitUsage]:
    rows = [("queues_max", len(status.queues), ""), ("sessions_max", len(status.sessions), "")]
    for each in status.shards:
        shard = f"shard {each.shard}"
        rows.append(("results_per_shard_max", each.results, shard))
        rows.append(("locks_per_shard_max", each.locks, shard))
        rows.append(("cache_keys_per_shard_max", each.cached, shard))
    for name, used, holder in rows:
        yield LimitUsage(name, used, status.limits.get(name, 0), holder)


def _highest_usage(status: NodeStatus, signs: Mapping[str, Signs]) -> dict[str, LimitUsage]:
    rows = [*_usage_in_status(status), *(each for own in signs.values() for each in own.limits)]
    # A node's measurement can predate a change of the limit.
    rows = [
        LimitUsage(each.limit, each.used, status.limits.get(each.limit, each.maximum), each.holder)
        for each in rows
    ]
    return {each.limit: each for each in sorted(rows, key=lambda each: each.ratio)}


def limit_usage(status: NodeStatus, signs: Mapping[str, Signs] | None = None) -> dict[str, int]:
    """Return the current usage of each limit, using the fullest shard for per-shard limits."""
    return {name: each.used for name, each in _highest_usage(status, signs or {}).items()}


def _limit_usage_expression() -> str:
    """Return the PromQL expression for how much of each cluster limit is used, as a fraction."""
    ratios = [
        f'{count} / on (job) group_right max by (job, limit) (raftmq_limit{{limit="{name}"}})'
        for name, count in _STATUS_METRICS.items()
    ]
    return " or ".join([*ratios, "max by (job, limit) (raftmq_limit_usage_ratio)"])


def _limit_text(limited: Limited, usage: LimitUsage) -> str:
    if limited.is_fixed:
        limit, remedy = "the limit", limited.remedy
    else:
        limit, remedy = f"the limit ({usage.limit})", f"{limited.remedy}, or raise the limit"
    return f"{limit} is {usage.maximum:,}. At the limit, {limited.effect}. {remedy}."


@rule(
    "operations/capacity.md#cluster-limits",
    "Reduce the usage, or check `raftmq cluster limits` for a setting to raise.",
    "RaftMQLimitNear",
    f"({_limit_usage_expression()})",
    f">= {WARNING_RATIO:g}",
    "{{ $labels.job }} has nearly reached the limit {{ $labels.limit }}.",
    lasts="5m",
    scope=Scope.LIMIT,
)
def _check_limits(seen: CheckInput) -> CheckResults:
    highest = _highest_usage(seen.status, seen.signs)
    for name, limited in OTHER_LIMITS.items():
        usage = highest.get(name)
        if usage is not None and is_near(usage.used, usage.maximum) and seen.includes("", name):
            where = f" in {usage.holder}" if usage.holder else ""
            text = f"There are {usage.used:,} {limited.items}{where}; {_limit_text(limited, usage)}"
            is_results = name == "results_per_shard_max"
            if is_results and any(shard.results_evicted for shard in seen.status.shards):
                text += " The oldest results were evicted before they expired."
            yield WARNING, text, "/cluster/limits"


@rule(
    "operations/capacity.md#cluster-limits",
    "Reduce the usage, or raise the limit if it is a setting.",
    "RaftMQQueueLimitNear",
    "max by (job, vhost, queue, limit) (raftmq_queue_limit_usage_ratio)",
    f">= {WARNING_RATIO:g}",
    "The queue {{ $labels.queue }} has nearly reached the limit {{ $labels.limit }}.",
    lasts="5m",
    scope=Scope.QUEUE,
)
def _check_queue_limits(seen: CheckInput) -> CheckResults:
    found: dict[str, list[tuple[LimitUsage, QueueStatus]]] = defaultdict(list)
    for queue in seen.status.queues:
        for usage in queue.near_limits:
            found[usage.limit].append((usage, queue))
    for name, limited in QUEUE_LIMITS.items():
        if name not in found:
            continue
        pairs = sorted(found[name], key=lambda pair: -pair[0].ratio)
        usage, queues = pairs[0][0], [queue for _, queue in pairs]
        text = f"There are {usage.used:,} {limited.items} in {queue_names(queues[:1])}; "
        text += _limit_text(limited, usage)
        if queues[1:]:
            text += f" This also applies to {queue_names(queues[1:])}."
        yield WARNING, text, queue_link(queues)
