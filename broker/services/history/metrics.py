"""Prometheus metrics for tasks and workers, from the shards that a node leads.

The counters are replicated shard state, so they survive failovers and full cluster restarts.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from broker.core.structures.metrics import with_samples
from broker.health.hung_tasks import hung_by_name
from broker.health.missing_features import missing_features
from broker.health.task_checks import crash_loop_size, failing_share, retry_storm_size, slowdown
from broker.wire.plans import TOPOLOGY
from broker.wire.status import NodeStatus

ALWAYS: Final = ("success", "failure", "retry", "lost")
"""States that are exported even with a count of zero, so that `rate()` sees the first increase."""
_OF_TASK: Final = ("vhost", "task", "shard")


def task_families(status: NodeStatus) -> Iterator[Metric]:
    """Yield the task and worker metric families for the shards that this node leads."""
    serving = [each.shard for each in status.shards if each.in_service]
    led = {number: status.tasks[number] for number in serving if number in status.tasks}
    tasks = [
        ([task.vhost, task.task, str(number)], task, shard.now_ms)
        for number, shard in led.items()
        for task in shard.tasks
    ]
    text = "Task runs by outcome. Reported by the leader of the queue's shard."
    yield with_samples(
        CounterMetricFamily("raftmq_task_runs", text, labels=[*_OF_TASK, "state"]),
        (
            ([*labels, state], count)
            for labels, task, _ in tasks
            for state, count in task.states.items()
            if count or state in ALWAYS
        ),
    )
    text = "Total run time of a task."
    yield with_samples(
        CounterMetricFamily("raftmq_task_run_seconds", text, labels=_OF_TASK),
        ((labels, task.ran_total_s) for labels, task, _ in tasks),
    )
    text = "Fraction of a task's recent runs that failed; 0 if not significant."
    yield with_samples(
        GaugeMetricFamily("raftmq_task_failing_ratio", text, labels=_OF_TASK),
        ((labels, failing_share(task, now_ms)) for labels, task, now_ms in tasks),
    )
    text = "Ratio of a task's recent run time to its usual run time; 0 if not significant."
    yield with_samples(
        GaugeMetricFamily("raftmq_task_slowdown_ratio", text, labels=_OF_TASK),
        ((labels, slowdown(task)) for labels, task, _ in tasks),
    )
    text = "Recent process or worker crashes of a task; 0 if not significant."
    yield with_samples(
        GaugeMetricFamily("raftmq_task_recent_crashes", text, labels=_OF_TASK),
        ((labels, crash_loop_size(task)) for labels, task, _ in tasks),
    )
    text = "Retries of a task in the last few minutes; 0 unless they far outnumber finished runs."
    yield with_samples(
        GaugeMetricFamily("raftmq_task_recent_retries", text, labels=_OF_TASK),
        ((labels, retry_storm_size(task)) for labels, task, _ in tasks),
    )
    text = "Runs that have taken far longer than usual. Reported by the node of their worker."
    yield with_samples(
        GaugeMetricFamily("raftmq_hung_tasks", text, labels=["vhost", "task"]),
        ((list(labels), len(runs)) for labels, runs in hung_by_name(status.sessions).items()),
    )
    text = "Workers that lack a part of Celery that a feature needs. Reported by their node."
    yield with_samples(
        GaugeMetricFamily("raftmq_workers_missing_feature", text, labels=["vhost", "feature"]),
        (
            ([vhost, feature], len(missing.workers))
            for vhost, features in missing_features(status.sessions).items()
            for feature, missing in features.items()
        ),
    )
    text = "Unexpected disconnections of a worker in the last hour."
    gone = Counter(
        (each.vhost, each.worker, str(number))
        for number, shard in led.items()
        for each in shard.workers
        if not each.goodbye
    )
    labels = ["vhost", "worker", "shard"]
    yield with_samples(GaugeMetricFamily("raftmq_worker_gone", text, labels=labels), gone.items())
    stored = {str(number): shard for number, shard in led.items() if number != TOPOLOGY}
    yield with_samples(
        GaugeMetricFamily("raftmq_history_tasks", "Runs in the history.", labels=["shard"]),
        (([number], shard.history_tasks) for number, shard in stored.items()),
    )
    yield with_samples(
        GaugeMetricFamily("raftmq_history_bytes", "Size of the history.", labels=["shard"]),
        (([number], shard.history_bytes) for number, shard in stored.items()),
    )
    last = {each.vhost: each for shard in led.values() for each in shard.deploys}
    text = "Unix time of a virtual host's latest deploy. Reported by the leader of shard 0."
    yield with_samples(
        GaugeMetricFamily("raftmq_deploy_timestamp_seconds", text, labels=["vhost", "deploy"]),
        (([each.vhost, each.name], each.at_ms / 1000) for each in last.values()),
    )
