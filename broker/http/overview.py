"""HTTP handlers for cluster-wide views: overview, queues, bindings, sessions and nodes.

The handlers run in threads and respond from a snapshot of the cluster's status. If the snapshot is
stale, all nodes are queried once on behalf of all waiting requests.

The cost of a snapshot grows with the number of queues in it. While snapshots are cheap, every
request gets a fresh one. Expensive snapshots are cached for up to one second.
"""

import asyncio
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from concurrent.futures import TimeoutError as LateError
from functools import partial, wraps
from typing import Any, Final, Protocol

import msgspec
from aiohttp import web

from broker.core.sessions.combined_status import GatheredStatus
from broker.errors import Code, Refused, Unavailable
from broker.health import Finding, MuteReport, limit_usage, report_mutes, run_health_checks
from broker.health.node_summary import add_node_summaries
from broker.health.task_checks import filter_by_vhosts, hide_error_messages
from broker.http.cached_response import SNAPSHOT_CACHE_THRESHOLD_S, cache_time_s
from broker.http.client_pool import UserClient
from broker.wire.access import ALL_VHOSTS
from broker.wire.queue_history import KEPT_MS, SAMPLE_MS, ClusterTotals
from broker.wire.status import (
    BindingStatus,
    QueueStatus,
    RebuildStatus,
    SessionStatus,
    Signs,
    all_rebuilds,
)

ANSWER_S: Final = 10.0
QUEUE_COST_S: Final = 20e-6
"""Approximate CPU time that the event loop spends on each queue of a snapshot."""
OLDEST: Final = 5
"""Number of queues in the overview's oldest-messages list."""

Gather = Callable[[str, Callable[[GatheredStatus], None]], None]


class LastHour(msgspec.Struct, frozen=True, kw_only=True):
    """Message counts in intervals of `row_s` seconds, oldest first. Unknown values are null."""

    ends_ms: int  #: end of the last interval, in Unix milliseconds
    row_s: int = SAMPLE_MS // 1000
    published: list[int | None] = []
    delivered: list[int | None] = []
    acked: list[int | None] = []
    ready: list[int | None] = []  #: ready messages at the end of each interval


def last_hour(totals: Mapping[int, ClusterTotals], now_ms: int) -> LastHour:
    """Arrange the totals, which are keyed by start time, in columns."""
    ends_ms = now_ms - now_ms % SAMPLE_MS
    if ends_ms - SAMPLE_MS not in totals:  # its samples may not have been collected yet
        ends_ms -= SAMPLE_MS
    first_ms = max(ends_ms - KEPT_MS[SAMPLE_MS], min(totals, default=ends_ms))
    rows = [totals.get(at_ms, ClusterTotals()) for at_ms in range(first_ms, ends_ms, SAMPLE_MS)]
    return LastHour(
        ends_ms=ends_ms,
        published=[row.published for row in rows],
        delivered=[row.delivered for row in rows],
        acked=[row.acked for row in rows],
        ready=[row.ready for row in rows],
    )


class Sums(msgspec.Struct, frozen=True, kw_only=True):
    """Totals for all queues visible to the user, excluding workers' in-memory queues."""

    queues: int = 0
    ready: int = 0
    scheduled: int = 0
    checked_out: int = 0
    parked: int = 0
    departing: int = 0
    consumers: int = 0
    publish_rate: float = 0.0  #: messages per second, over the last 5 seconds
    deliver_rate: float = 0.0
    ack_rate: float = 0.0
    sessions: int = 0
    workers: int = 0  #: number of Celery worker sessions that report their status
    set_aside: int = 0  #: the part of `scheduled` that is paused or waits for a suitable worker
    scheduled_for_later: int = 0  #: the rest of `scheduled`


class QueueLoad(msgspec.Struct, frozen=True):
    """The demand for workers on a queue."""

    waiting: int
    """Tasks that could be delivered now, taking pauses, holds and limits into account. All pending
    finalizations together count as one.
    """
    running: int  #: messages in flight
    total: int  #: waiting plus running: the number of worker slots that could be busy


class OverviewView(msgspec.Struct, frozen=True, kw_only=True):
    """Cluster health, totals and message counts for the last hour."""

    cluster: str
    node: str  #: the node that served the request
    version: str
    findings: list[Finding]  #: failed health checks that are not muted, most severe first
    sums: Sums
    oldest: list[QueueStatus]  #: the queues with the oldest ready messages
    hour: LastHour | None  #: null unless the user can see all virtual hosts
    vhosts: list[str] = []  #: virtual hosts with queues or clients; those with workers first
    mutes: list[MuteReport] = []
    missing_nodes: list[str] = []  #: nodes whose report is missing, so that totals may be too low


class NodesView(msgspec.Struct, frozen=True):
    """The status that each node reports about itself."""

    leaders: dict[int, str]  #: the leader of each shard; empty if it has none
    nodes: dict[str, Signs]
    used: dict[str, int] = {}
    """Current usage of each limit. Per-shard limits report the fullest shard."""
    failures_tolerated: int | None = None  #: how many more nodes can fail now; null: unknown
    rebuilds: list[RebuildStatus] = []
    forks: dict[str, str] = {}  #: nodes whose data contradicts that of others, with the evidence


class ClusterSnapshot:
    """A cluster snapshot combined from all nodes, with a cache of values derived from it."""

    def __init__(self, asked: float, gathered: GatheredStatus) -> None:
        self.asked = asked
        self.known = gathered.known
        status = gathered.status()
        queues = sorted(status.queues, key=lambda queue: (queue.vhost, queue.name))
        self.status = msgspec.structs.replace(status, queues=queues)
        self._parts: dict[object, Any] = {}
        self._making = threading.Lock()

    def derive[T](self, key: object, make: Callable[[], T]) -> T:
        """Return the derived value for `key`, computing it with `make` on first use."""
        with self._making:
            if key not in self._parts:
                self._parts[key] = make()
            found: T = self._parts[key]
            return found


class StatusGatherer(Protocol):
    """The engine interface for querying all nodes."""

    def gather(
        self, what: str, then: Callable[[GatheredStatus], None], only: tuple[str, str] | None = None
    ) -> None:
        """Query all nodes and call `then` with the combined responses.

        Must be called on the event loop. `only` is the (vhost, name) of the one queue to count.
        """
        ...


class _SnapshotCache:
    """The latest snapshot of one kind, which concurrent requests share."""

    def __init__(self, gather: Callable[[], GatheredStatus]) -> None:
        self._gather = gather
        self._asking = threading.Lock()
        self._snapshot: ClusterSnapshot | None = None
        self._kept_s = 0.0

    def get(self, changed: float) -> ClusterSnapshot:
        """Return a snapshot that is fresh, or at most a second old and newer than `changed`."""
        wanted = time.monotonic()
        with self._asking:
            last = self._snapshot
            if last is None or last.asked < max(wanted - self._kept_s, changed):
                asked, gathered = time.monotonic(), self._gather()
                began = time.thread_time()
                last = self._snapshot = ClusterSnapshot(asked, gathered)
                cost_s = 2 * (time.thread_time() - began)  # the event loop spent about as long
                cost_s += QUEUE_COST_S * len(last.status.queues)
                self._kept_s = cache_time_s(cost_s, SNAPSHOT_CACHE_THRESHOLD_S)
            return last


class ClusterHandlers:
    """Handlers for cluster-wide routes. Methods that take a client run in threads."""

    def __init__(self, nodes: StatusGatherer) -> None:
        self._nodes = nodes
        self._snapshots = {
            what: _SnapshotCache(partial(self._gather, what)) for what in ("status", "sessions")
        }
        self._changed = 0.0  #: time of the last write; older snapshots are stale
        self._loop: asyncio.AbstractEventLoop | None = None

    async def bind_loop(self, *_: object) -> None:
        """Capture the node's event loop. Must be called before the first request."""
        self._loop = asyncio.get_running_loop()

    def snapshot(self, what: str = "status") -> ClusterSnapshot:
        """Return a snapshot of the whole "status", or of the "sessions" without the queues."""
        return self._snapshots[what].get(self._changed)

    def invalidating[T](self, change: Callable[..., T]) -> Callable[..., T]:
        """Wrap a write handler so that it invalidates the cached snapshot."""

        @wraps(change)
        def changing(*given: Any, **named: Any) -> T:
            try:
                return change(*given, **named)
            finally:
                self._changed = time.monotonic()  # the next read must reflect this write

        return changing

    def _gather(self, what: str, only: tuple[str, str] | None = None) -> GatheredStatus:
        assert self._loop is not None, "bind_loop() must be called first"
        answer: Future[GatheredStatus] = Future()
        self._loop.call_soon_threadsafe(self._nodes.gather, what, answer.set_result, only)
        try:
            return answer.result(ANSWER_S)
        except LateError:
            raise Unavailable(f"the nodes did not respond within {ANSWER_S:g} s") from None

    def visible_queues(self, client: UserClient) -> list[QueueStatus]:
        """Return the queues visible to the client's user."""
        sees = client.asker.visible_vhosts
        return [queue for queue in self.snapshot().status.queues if is_visible(sees, queue.vhost)]

    def session_info(self, session: int) -> dict[str, Any]:
        """Return the status that a session's client, such as a Celery worker, has reported."""
        return next(
            (each.info for each in self.snapshot("sessions").status.sessions if each.id == session),
            {},
        )

    # --- Handlers -------------------------------------------------------------------------

    def queues(self, client: UserClient) -> bytes:
        """List the queues in all virtual hosts visible to the user."""
        look, sees = self.snapshot(), client.asker.visible_vhosts
        return look.derive(
            ("queues", sees),
            lambda: msgspec.json.encode(
                [queue for queue in look.status.queues if is_visible(sees, queue.vhost)]
            ),
        )

    def queue(self, client: UserClient, name: str) -> QueueStatus:
        """Return the status of a queue."""
        vhost = client.address.vhost
        for queue in self._gather("queues", (vhost, name)).queues:
            return queue
        raise Refused(f"there is no queue '{name}' in virtual host '{vhost}'", Code.NOT_FOUND)

    def load(self, client: UserClient, name: str) -> QueueLoad:
        """Return the number of worker slots that a queue can keep busy.

        This is the metric to use for autoscaling.
        """
        queue = self.queue(client, name)
        waiting = queue.demand or 0
        if queue.is_partial and not waiting + queue.checked_out:  # an autoscaler would act on it
            raise Unavailable(f"the leader of queue '{name}' did not report its load")
        return QueueLoad(waiting, queue.checked_out, waiting + queue.checked_out)

    def sessions(self, client: UserClient) -> bytes:
        """List the sessions in all virtual hosts visible to the user."""
        look, sees = self.snapshot("sessions"), client.asker.visible_vhosts
        return look.derive(
            ("sessions", sees),
            lambda: msgspec.json.encode(
                [each for each in look.status.sessions if is_visible(sees, each.vhost)]
            ),
        )

    async def nodes(self, request: web.Request) -> NodesView:
        """Return each node's version, disk and certificate status, and replication lag."""
        look = await asyncio.to_thread(self.snapshot)
        signs = look.known.signs
        leaders = {each.shard: each.leader for each in look.status.shards}
        leaders |= {shard: node for node, own in signs.items() for shard in own.behind}
        status = look.status
        return NodesView(
            leaders,
            signs,
            limit_usage(status, signs),
            status.failures_tolerated,
            all_rebuilds(status, signs),
            status.forks,
        )

    def overview(self, client: UserClient) -> bytes:
        """Return health warnings, queue totals and message counts for the last hour.

        The response covers only the virtual hosts visible to the user. Unless those are all, the
        warnings about nodes are summarized in one.
        """
        look, asker = self.snapshot(), client.asker
        scope = asker.visible_vhosts, asker.readable_vhosts
        return look.derive(
            ("overview", *scope), lambda: msgspec.json.encode(_overview(look, *scope))
        )


def is_visible(sees: frozenset[str], vhost: str) -> bool:
    """Return whether `vhost` is one of the virtual hosts in `sees`, where `*` matches all."""
    return ALL_VHOSTS in sees or vhost in sees


def _overview(look: ClusterSnapshot, sees: frozenset[str], reads: frozenset[str]) -> OverviewView:
    status = hide_error_messages(look.status, partial(is_visible, reads))
    known, whole = look.known, ALL_VHOSTS in sees
    if not whole:
        status = msgspec.structs.replace(
            status,
            queues=[queue for queue in status.queues if is_visible(sees, queue.vhost)],
            sessions=[session for session in status.sessions if is_visible(sees, session.vhost)],
            paused_tasks=[each for each in status.paused_tasks if is_visible(sees, each.vhost)],
            mutes=[each for each in status.mutes if each.vhost in sees or each.vhost == ALL_VHOSTS],
            shards=[],
            peers=[],
            rebuilds=[],
            limits={},
            webhook_failures={},
            backup=None,
            tasks=filter_by_vhosts(status.tasks, sees),
            open_to_everybody="",
        )
    waiting = [queue for queue in status.queues if queue.oldest_age_s is not None]
    waiting.sort(key=lambda queue: queue.oldest_age_s or 0.0, reverse=True)
    signs = known.signs if whole else {}
    findings, mutes = run_health_checks(status, signs), report_mutes(status, signs)
    if not whole:
        findings, mutes = add_node_summaries(findings, mutes, look.status, known.signs)
    return OverviewView(
        cluster=status.cluster,
        node=status.node,
        version=status.version,
        findings=findings,
        # Every user sees a few of the cluster's warnings, and so also the mutes that hide those.
        mutes=[each for each in mutes if each.findings or is_visible(sees, each.vhost)],
        sums=_sums(status.queues, status.sessions),
        oldest=waiting[:OLDEST],
        hour=last_hour(known.totals, int(time.time() * 1000)) if whole else None,
        vhosts=_vhosts(status.queues, status.sessions),
        missing_nodes=status.missing_nodes,
    )


def _vhosts(queues: list[QueueStatus], sessions: list[SessionStatus]) -> list[str]:
    of_workers = {session.vhost for session in sessions if "worker" in session.info}
    of_queues = {queue.vhost for queue in queues}
    every = of_queues | {session.vhost for session in sessions}
    return sorted(every, key=lambda vhost: (vhost not in of_workers, vhost not in of_queues, vhost))


def _sums(queues: list[QueueStatus], sessions: list[SessionStatus]) -> Sums:
    kept = [queue for queue in queues if not queue.exclusive]
    columns: dict[str, Any] = {
        name: sum(getattr(queue, name) for queue in kept)
        for name in Sums.__struct_fields__
        if name in QueueStatus.__struct_fields__ and name != "set_aside"
    }
    columns["set_aside"] = sum(queue.set_aside_count for queue in kept)
    rounded: dict[str, Any] = {
        name: round(value, 1) if isinstance(value, float) else value
        for name, value in columns.items()
    }
    workers = sum("worker" in session.info for session in sessions)
    return Sums(queues=len(kept), sessions=len(sessions), workers=workers, **rounded)


def bindings(client: UserClient) -> list[BindingStatus]:
    """List all bindings."""
    return msgspec.convert(client.inspect("bindings"), list[BindingStatus])
