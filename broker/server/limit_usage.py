"""Measures the limits of the cluster, its shards and its sessions, for health checks.

Each shard's leader measures that shard. Queues measure their own; see
`broker.services.queues.limit_usage`.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from broker.core.cluster.cluster import Cluster
from broker.core.cluster.counters import NodeLimits
from broker.core.metadata.nodes import NODES_MAX
from broker.core.metadata.users import USERS_MAX
from broker.core.shard.machine import ShardMachine
from broker.services.cache.machine import CacheMachine
from broker.services.cache.schedule_usage import ScheduleMeter
from broker.services.history.erasure import PENDING_MAX
from broker.services.history.machine import TaskMachine
from broker.services.locks.machine import LockMachine
from broker.services.queues.machine import QueueMachine
from broker.services.results.machine import ResultMachine
from broker.wire.limit_usage import LimitUsage
from broker.wire.mutes import MUTES_MAX, MUTES_PER_VHOST_MAX
from broker.wire.plans import TOPOLOGY
from broker.wire.set_aside import PAUSES_MAX, PAUSES_PER_VHOST_MAX

SESSIONS_PER_STEP: Final = 10_000
"""Number of sessions after which the remaining shards wait for the next measurement."""


class LimitMeter:
    """Keeps the latest usage of each limit in the shards that this node leads."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._by_shard: dict[int, list[LimitUsage]] = {}
        self._schedules: dict[int, ScheduleMeter] = defaultdict(ScheduleMeter)
        self._order = deque(range(cluster.config.shards))

    def measure(self) -> None:
        """Measure the shards again, starting with the one that has waited longest."""
        cluster, sessions = self._cluster, 0
        for _ in range(len(self._order)):
            if sessions >= SESSIONS_PER_STEP:
                return
            self._order.rotate(-1)
            shard = cluster.shards.get(number := self._order[-1])
            if shard is None or not shard.in_service:
                self._by_shard.pop(number, None)
                self._schedules.pop(number, None)
                continue
            sessions += len(shard.machine.sessions)
            found = self._by_shard[number] = list(_of_shard(shard.machine))
            size, vhost = self._schedules[number].step(shard)
            most = cluster.config.cache_value_bytes_max
            holder = f"one cached value of virtual host '{vhost}'"
            found.append(LimitUsage("cache_value_bytes_max", size, most, holder))
            if number == TOPOLOGY:
                found += _of_cluster(cluster)

    def highest(self) -> list[LimitUsage]:
        """Return the highest usage of each limit that is in use."""
        groups = [*self._by_shard.values(), self._cluster.counters.of(NodeLimits).usage.values()]
        rows = sorted((each for group in groups for each in group), key=lambda each: each.used)
        return list({each.limit: each for each in rows if each.used}.values())


def _of_cluster(cluster: Cluster) -> Iterator[LimitUsage]:
    limits, topology = cluster.shard_zero.machine.limits, cluster.topology
    for name, used in topology.limited_counts().items():
        yield LimitUsage(name, used, getattr(limits, name))
    yield LimitUsage("users", len(list(cluster.access)), USERS_MAX)
    yield LimitUsage("nodes", len(cluster.members.present), NODES_MAX)
    # The record of a gradual resume makes way for a pause, so it does not count.
    paused = Counter(each.vhost for each in topology.task_pauses if each.rate is None)
    yield from _of_vhosts("paused_tasks", paused, PAUSES_MAX, PAUSES_PER_VHOST_MAX)
    mutes = Counter(each.vhost for each in cluster.mutes.active(cluster.unix_ms))
    yield from _of_vhosts("mutes", mutes, MUTES_MAX, MUTES_PER_VHOST_MAX)


def _of_vhosts(name: str, counts: Counter[str], most: int, each: int) -> Iterator[LimitUsage]:
    yield LimitUsage(name, counts.total(), most)
    for vhost, used in counts.most_common(1):
        yield LimitUsage(f"{name}_per_vhost", used, each, f"virtual host '{vhost}'")


def _of_shard(machine: ShardMachine) -> Iterator[LimitUsage]:
    limits, shard = machine.limits, f"shard {machine.shard}"
    locks, cache = machine[LockMachine].registry, machine[CacheMachine]
    of_shard = {
        "results_per_shard_max": len(machine[ResultMachine]),
        "locks_per_shard_max": max(locks.locks, locks.holds + locks.waiters),
        "lock_waiters_per_shard_max": locks.waiters,
        "cache_keys_per_shard_max": len(cache),
        "cache_sessions_per_shard_max": sum(1 for _ in cache.nodes()),
    }
    for name, used in of_shard.items():
        yield LimitUsage(name, used, getattr(limits, name), shard)
    erasures = len(machine[TaskMachine].erasures.pending)
    yield LimitUsage("erasures_per_shard", erasures, PENDING_MAX, shard)
    of_sessions: Mapping[str, Iterable[tuple[int, int]]] = {
        "remembered_per_session_max": machine.remembered_counts(),
        "consumers_per_session_max": machine[QueueMachine].view.consumer_counts(),
        "leases_per_session_max": (
            # At the limit, a client closes its idle leases.
            (sum(bool(lease.holds or lease.waits) for lease in each.leases.values()), id)
            for id, each in locks.tenants.items()
        ),
    }
    for name, counts in of_sessions.items():
        used, session = max(counts, default=(0, 0))
        yield LimitUsage(name, used, getattr(limits, name), f"session {session} in {shard}")
