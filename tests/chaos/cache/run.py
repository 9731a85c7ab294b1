"""Runs a cluster and cache clients under faults, then checks the logged calls.

A volatile key loses writes when its owner's lease expires, and an outside observer cannot tell
which ones. Volatile keys are therefore fully checked only until the first fault. After that, the
only check is that every value read was written. The simulation, which can observe lease expiry,
checks the remaining guarantees.
"""

import random
from pathlib import Path

import msgspec

from broker.client import Client
from broker.wire.placement import cache_shard
from tests.chaos.cache.caller import CACHES, KEYS, LoggedCall, Orders, Tally
from tests.chaos.cache.report import CacheReport
from tests.chaos.faults import Faults
from tests.chaos.histories.call_search import check_calls, check_unwritten_reads
from tests.chaos.histories.calls import Call, CallType
from tests.chaos.histories.history import NEVER
from tests.chaos.log import now_ms, read_from
from tests.chaos.processes import Processes
from tests.support.cluster import Cluster, ClusterError, eventually

SHARDS = 4
CALM_S = 10.0
"""Maximum length of the fault-free period at the start."""
BEGUN_S = 60.0
GRACE_S = 60.0
"""Time after the end of the run within which all pending writes must complete."""
LEFT_S = 30.0
"""Time after which the leases of killed processes must have expired."""


def run(
    directory: Path,
    *,
    seconds: float,
    processes: int,
    threads: int,
    seed: int,
    think_s: float = 0.05,
) -> CacheReport:
    """Run the cache chaos test, writing logs to `directory`, and return its report."""
    directory.mkdir(parents=True, exist_ok=True)
    with Cluster(directory, shards=SHARDS) as cluster:
        cluster.wait_ready()
        began_ms = now_ms()
        orders = Orders("", cluster.url, "", seed, threads, think_s, began_ms + seconds * 1000)
        callers = Processes(
            directory,
            "tests.chaos.cache.caller",
            lambda name, log: msgspec.structs.replace(orders, name=name, log=log),
            processes,
            orders.end_ms,
        )
        wrong: list[str] = []
        try:
            faults = Faults(
                cluster,
                _shards(),
                "callers",
                callers.living,
                random.Random(seed),
                lambda: wrong.extend(callers.replace_dead()),
            )
            eventually(lambda: all(map(_has_begun, callers.logs)), BEGUN_S, "all callers ask")
            faults.rest(min(CALM_S, seconds / 4))
            calm_ms, fencings = now_ms(), _fencings(cluster)
            faults.run(orders.end_ms)
            wrong += callers.await_end(GRACE_S, lambda: copies(cluster))
            wrong += _left(cluster)
        finally:
            callers.kill()
    calls = [call for log in callers.logs for call in _calls(log)]
    volatile = [call for call in calls if _is_volatile(call)]
    certain = [call for call in calls if not _is_volatile(call)]
    if not fencings:  # Otherwise a process stalled for a whole lease without an injected fault.
        certain += checkable_until(calm_ms, volatile)
    verdict = check_calls(certain)
    wrong += [
        f"{rule}: {text}" for rule, text in (*verdict.objections, *check_unwritten_reads(volatile))
    ]
    tally = _tally(callers.logs)
    return CacheReport(seconds, processes, threads, faults.counts, calls, tally, verdict, wrong)


def _has_begun(log: Path) -> bool:
    return log.stat().st_size > 0


def _shards() -> list[int]:
    names = [key.split("/") for key in KEYS]
    return sorted({cache_shard("/", cache, name, SHARDS) for cache, name in names})


def _fencings(cluster: Cluster) -> float:
    return sum(node.metric("raftmq_cache_fencings_total") for node in cluster.nodes)


def _calls(log: Path) -> list[Call]:
    return list(dict(read_from(log, LoggedCall)).values())


def _is_volatile(call: Call) -> bool:
    return CACHES[call.key.partition("/")[0]]


def checkable_until(now: float, volatile: list[Call]) -> list[Call]:
    """Return the calls on volatile keys that must be linearizable, as of time `now`.

    A rejected `compare_and_set` proves nothing, because a change of owner also changes the version.
    """
    return [
        _as_of(call, now)
        for call in volatile
        if call.began < now
        and (call.did is not CallType.REPLACE or call.done or call.ended == NEVER)
    ]


def _as_of(call: Call, now: float) -> Call:
    """Return a call as of time `now`, without its version, which is local to the owner."""
    if call.ended > now:
        call = call._replace(ended=NEVER, done=False)
    return call._replace(version=0)


def _tally(logs: list[Path]) -> Tally:
    hits = misses = 0
    for log in logs:
        tally = Path(f"{log}.tally")
        if tally.exists():
            some, others = msgspec.json.decode(tally.read_bytes(), type=Tally)
            hits, misses = hits + some, misses + others
    return Tally(hits, misses)


def copies(cluster: Cluster) -> list[str]:
    """Describe each key that has a cached copy or a waiting request, one per line."""
    with Client(cluster.url) as client:
        return _copies(client)


def _copies(client: Client) -> list[str]:
    found = []
    for key in KEYS:
        cache, _, name = key.partition("/")
        view = client.caches.show(name, cache)
        if view is not None and (view.shared or view.owner or view.waiting):
            found.append(f"{key}: {view}")
    return found


def _left(cluster: Cluster) -> list[str]:
    """Return a violation if cached copies remain registered after all clients exited."""
    cluster.wait_ready(60.0)
    with Client(cluster.url) as client:
        try:
            eventually(lambda: not _copies(client), LEFT_S, "no copies are left")
        except ClusterError as error:
            return [f"leaks: {error}: {_copies(client)}"]
    return []
