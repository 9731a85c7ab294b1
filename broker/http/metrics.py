"""Exports a node's counters and status as Prometheus metrics.

The engine counts in plain ints, which costs tens of nanoseconds, instead of calling the Prometheus
client for every message. On each scrape the counters and status are copied, and a thread converts
them to the metric families below.

    family                      labels
    raftmq_*_total              none (counted since node startup); dead_lettered: reason
    raftmq_queue_*              vhost, queue; raftmq_queue_messages also state (ready, scheduled,
                                checked_out, parked, departing)
    raftmq_raft_*               shard
    raftmq_results, raftmq_departures  shard
    raftmq_lock*, raftmq_cache* shard, for sizes; only shards that this node leads
    raftmq_task_*               vhost, task, shard; only shards that this node leads
    raftmq_sessions, raftmq_peer_connected, raftmq_ready, raftmq_build_info
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from copy import deepcopy
from dataclasses import fields
from typing import Final, NamedTuple, Protocol

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector
from prometheus_client.samples import Sample

from broker.core.cluster.counters import Counters
from broker.core.structures.metrics import with_samples
from broker.services.cache.metrics import CacheCounts, cache_families
from broker.services.history.metrics import task_families
from broker.services.locks.metrics import LockCounts, lock_families
from broker.services.queues.metrics import QueueCounts, queue_families
from broker.wire.backups import BackupStatus
from broker.wire.status import NodeStatus, ShardStatus, Signs

SAMPLES_AT_ONCE = 50
"""Number of metric samples to render before pausing for other threads (about 0.5 ms of work)."""

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"


_HELP = {
    "client_frames": "Frames received from clients.",
    "peer_frames": "Frames received from other nodes.",
    "malformed_frames": "Frames dropped because they violate the protocol.",
    "refused": "Operations rejected.",
    "logins_refused": "Logins rejected for a missing or incorrect password, or a missing role.",
    "turns": "Iterations of the node's main loop, excluding idle ones.",
    "commits": "Commits to disk, either to the journal or directly to the store.",
    "commit_seconds": "Time spent committing to disk, including copying from the journal.",
    "cpu_throttled_seconds": "Time this node was throttled by a CPU limit.",
    "thread_commits": "Commits handed to a background thread because the disk was slow.",
    "journaled": "Commits written to the journal.",
    "journal_bytes": "Bytes written to the journal.",
    "sessions_opened": "Sessions opened by clients of this node.",
    "sessions_resumed": "Sessions resumed by clients of this node.",
    "sessions_expired": "Sessions that expired because the client did not reconnect in time.",
    "elections": "Number of times that this node became the leader of a shard.",
    "handovers": "Elections won through a leadership transfer from the previous leader.",
    "other_incarnation": "Records dropped because they belong to an earlier shard incarnation.",
    "audits": "Shard states hashed for replica consistency audits.",
    "audits_equal": "Hashes from other replicas that matched this node's.",
    "audits_different": "Consistency audits in which replicas differed.",
    "damaged_records": "Corrupt records found in the data directory by background scrubbing.",
    "scrubbed_bytes": "Bytes read by background scrubbing.",
    "scrub_passes": "Completed background scrubs of all records.",
    "snapshots_sent": "Snapshots successfully sent to replicas by this node as leader.",
    "snapshots_received": "Shard snapshots installed on this node.",
    "snapshots_failed": "Interruptions of snapshot transfers from this node.",
    "snapshot_bytes_sent": "Bytes of message bodies and state sent in snapshots.",
    "snapshot_bytes_received": "Bytes of message bodies and state received in snapshots.",
}


class MetricsSource(Protocol):
    """The collector's data source: the engine, or a stand-in during tests."""

    @property
    def counters(self) -> Counters: ...

    def status(self) -> NodeStatus: ...


class NodeCollector(Collector):
    """Builds Prometheus metric families from one node's counters and status."""

    def __init__(self, measured: MetricsSource) -> None:
        self._measured = measured

    def describe(self) -> Iterable[Metric]:
        # Without this method, registering the collector would trigger a status computation.
        return ()

    def collect(self) -> Iterator[Metric]:
        status = self._measured.status()
        yield from _counter_families(self._measured.counters)
        yield from lock_families(self._measured.counters.of(LockCounts), status.shards)
        yield from cache_families(self._measured.counters.of(CacheCounts), status)
        yield from _machine_families(self._measured.counters)
        yield from _node_families(status)
        yield from _raft_families(status.shards)
        yield from queue_families(self._measured.counters.of(QueueCounts), status.queues)
        yield from task_families(status)


class Measurement(NamedTuple):
    """A snapshot of a node's counters and status that other threads can safely read."""

    counters: Counters
    status: Callable[[], NodeStatus]


def measure(counters: Counters, status: Callable[[], NodeStatus]) -> Measurement:
    """Copy the counters so that metrics can be rendered in another thread.

    `status` is a thread-safe function that returns the node's status as it was when the counters
    were copied.
    """
    return Measurement(deepcopy(counters), status)


class _ThrottledSamples(list[Sample]):
    """A list of samples whose iterator pauses after every `SAMPLES_AT_ONCE` items."""

    def __init__(self, samples: Iterable[Sample], rest: Callable[[], None]) -> None:
        super().__init__(samples)
        self._rest = rest

    def __iter__(self) -> Iterator[Sample]:
        for number, sample in enumerate(super().__iter__(), start=1):
            if number % SAMPLES_AT_ONCE == 0:
                self._rest()
            yield sample


class _ThrottledCollector(Collector):
    def __init__(self, collector: Collector, rest: Callable[[], None]) -> None:
        self._collector, self._rest = collector, rest

    def collect(self) -> Iterator[Metric]:
        for metric in self._collector.collect():
            metric.samples = _ThrottledSamples(metric.samples, self._rest)
            yield metric


def render_metrics(measurement: Measurement, rest: Callable[[], None]) -> bytes:
    """Render the metrics in the Prometheus text format (`CONTENT_TYPE`).

    `rest` is called periodically to let other threads run.
    """
    return generate_latest(_ThrottledCollector(NodeCollector(measurement), rest))


_NO_COUNTERS: Final = (
    "services",
    "certificate_left_s",
    "expiring_ca",
    "trusted_cas",
    "disk_free",
    "store_free",
    "failed_jobs",
    "diverged_shards",
)
"""Fields of `Counters` that are not plain counters and are exported separately."""


def _counter_families(counters: Counters) -> Iterator[Metric]:
    for each in fields(counters):
        if each.name not in _NO_COUNTERS:
            text = _HELP.get(each.name, each.name.replace("_", " "))
            value = float(getattr(counters, each.name))
            yield CounterMetricFamily(f"raftmq_{each.name}", text, value=value)


def _gauge(name: str, text: str, number: float | None) -> Metric:
    """Return a gauge family with one series, or with none if `number` is None."""
    family = GaugeMetricFamily(f"raftmq_{name}", text, labels=[])
    return with_samples(family, [] if number is None else [([], float(number))])


def _gauges(name: str, text: str, label: str, series: Iterable[tuple[str, float]]) -> Metric:
    """Return a gauge family with one series per label value."""
    family = GaugeMetricFamily(f"raftmq_{name}", text, labels=[label])
    return with_samples(family, (([value], float(number)) for value, number in series))


def _machine_families(counters: Counters) -> Iterator[Metric]:
    text = "Seconds until the node's certificate or a CA in its chain expires. Absent without TLS."
    yield _gauge("certificate_expires_seconds", text, counters.certificate_left_s)
    text = "Fraction of the data directory's disk that is free, 0 to 1."
    yield _gauge("disk_free_ratio", text, counters.disk_free)
    text = "Fraction of `--store-bytes-max` that is free, 0 to 1."
    yield _gauge("store_free_ratio", text, counters.store_free)


def _node_families(status: NodeStatus) -> Iterator[Metric]:
    info = GaugeMetricFamily(
        "raftmq_build_info", "Always 1.", labels=["version", "node", "cluster"]
    )
    info.add_metric([status.version, status.node, status.cluster], 1)
    yield info
    # A node that is being rebuilt serves clients. It is "not ready" only to hold back a rollout.
    is_serving = status.ready or status.is_rebuilding
    yield _gauge("ready", "1 while this node serves clients.", is_serving)
    yield from _redundancy_families(status)
    yield from _backup_families(status.backup or BackupStatus())
    signs = status.signs
    text = "1 while this node's shards reject new messages because it is out of space or memory."
    yield _gauge("no_room", text, bool(signs.no_room))
    text = "1 while this node is out of space or memory and its shards continue without it."
    yield _gauge("standing_aside", text, bool(signs.aside))
    yield from _pressure_families(signs)
    text = "Duration of the stalled disk write that is keeping this node out of service; 0 if none."
    yield _gauge("disk_stalled_seconds", text, signs.stalled_s)
    text = "Background jobs that have had an unexpected error since this node started."
    yield _gauge("failed_background_jobs", text, len(signs.failed_jobs))
    text = "Peers for which this node is ignoring a second process, as on a cloned disk."
    yield _gauge("ignored_clones", text, len(signs.clones))
    text = "1 while the data directory does not contain the data file that this node is using."
    yield _gauge("data_hidden", text, bool(signs.hidden_data))
    text = "1 for a day after this node was rebuilt without an operator's request."
    yield _gauge("recently_rebuilt", text, bool(signs.rebuilt))
    text = "Open file descriptors, including connections."
    yield _gauge("open_files", text, signs.files_open or None)
    text = "Maximum number of open file descriptors. Absent if there is no limit."
    yield _gauge("open_files_max", text, signs.files_max or None)
    text = "1 while security is off and anyone who can reach this node can use it."
    yield _gauge("open_to_everybody", text, bool(status.open_to_everybody))
    text = "Configured cluster-wide limits."
    yield _gauges("limit", text, "limit", sorted(status.limits.items()))
    text = "Highest usage of each limit, 0 to 1, on this node and in the shards that it leads."
    ratios = [(each.limit, each.ratio) for each in signs.limits]
    yield _gauges("limit_usage_ratio", text, "limit", ratios)
    text = "Seconds until this node's clock reaches the time of the shards that it leads, or 0."
    stopped = signs.stopped_time
    yield _gauge("time_stopped_seconds", text, 0 if stopped is None else stopped.left_ms / 1000)
    text = "Chords that have had all of their parts for 5 minutes, in the shards that it leads."
    yield _gauge("stalled_chords", text, sum(each.count for each in signs.stalled_chords))
    own = [session.connected for session in status.sessions if session.node == status.node]
    states = [("connected", own.count(True)), ("lost", own.count(False))]
    text = "Client sessions on this node."
    yield _gauges("sessions", text, "state", states)
    peers = [(peer.node, peer.connected) for peer in status.peers]
    yield _gauges("peer_connected", "1 while the link to a peer is up.", "peer", peers)


def _redundancy_families(status: NodeStatus) -> Iterator[Metric]:
    text = "Further nodes that can fail now without stopping a shard. Absent if unknown."
    yield _gauge("failures_tolerated", text, status.failures_tolerated)
    text = "Shards that a node has yet to copy. Absent unless it is being rebuilt."
    left = [(each.node, len(each.shards_left)) for each in status.rebuilds]
    yield _gauges("rebuild_shards_left", text, "peer", left)
    text = "1 while a node's rebuild cannot start. Absent unless it needs one."
    waiting = [(each.node, bool(each.waiting)) for each in status.rebuilds]
    yield _gauges("rebuild_waiting", text, "peer", waiting)
    yield _gauge("forked_nodes", "Nodes whose data contradicts that of others.", len(status.forks))


def _backup_families(backup: BackupStatus) -> Iterator[Metric]:
    text = "Unix time of the last successful backup. Absent if none is recorded."
    yield _gauge("backup_last_success_timestamp_seconds", text, backup.last_ms / 1000 or None)
    text = "1 while a regular backup is overdue, or the last one has failed."
    has_failed = any(job.failure for job in backup.jobs)
    yield _gauge("backup_missed", text, has_failed or bool(backup.overdue))


def _pressure_families(signs: Signs) -> Iterator[Metric]:
    text = "Pressure on the disk, the store and the memory: 0 normal, 1 low, 2 full, 3 critical."
    levels = ((gauge.resource, gauge.level) for gauge in signs.resources)
    yield _gauges("pressure_level", text, "resource", levels)
    text = "Bytes of the resource that the node can still use."
    free = ((gauge.resource, gauge.free) for gauge in signs.resources)
    yield _gauges("resource_free_bytes", text, "resource", free)
    text = "Estimated seconds until the disk or store is full, at the last hour's growth rate."
    yield _gauge("full_in_seconds", text, signs.full_in_s)
    by_kind: Counter[str] = Counter()
    for usage in signs.usage:
        by_kind[usage.kind] += usage.bytes
    text = "Estimated disk usage of queues, results, chords, history, cache and removed tasks."
    yield _gauges("stored_bytes", text, "owner", sorted(by_kind.items()))


_SHARD_GAUGES: Final[Mapping[str, tuple[str, Callable[[ShardStatus], float]]]] = {
    "raft_is_leader": ("1 if this node leads the shard.", lambda shard: shard.role == "leader"),
    "raft_has_leader": ("1 if the shard has a leader.", lambda shard: bool(shard.leader)),
    "raft_term": ("Raft term.", lambda shard: shard.term),
    "raft_commit_index": ("Highest committed entry.", lambda shard: shard.commit),
    "raft_applied_index": ("Highest applied entry.", lambda shard: shard.applied),
    "raft_first_index": ("First entry in the log.", lambda shard: shard.first),
    "snapshot_receiving": (
        "1 while this node is receiving a snapshot of the shard.",
        lambda shard: bool(shard.receiving),
    ),
    "results": ("Results in memory, including chord parts.", lambda shard: shard.results),
    "results_archived": (
        "Older results stored only on disk.",
        lambda shard: shard.results_archived,
    ),
    "departures": ("Messages in transit to other queues.", lambda shard: shard.departures),
}


def _raft_families(shards: list[ShardStatus]) -> Iterator[Metric]:
    for name, (text, number) in _SHARD_GAUGES.items():
        yield _gauges(name, text, "shard", ((str(each.shard), number(each)) for each in shards))
    text = "Results evicted by this node's replicas because space ran low or the limit was reached."
    evicted = sum(each.results_evicted for each in shards)
    yield CounterMetricFamily("raftmq_results_evicted", text, value=evicted)
