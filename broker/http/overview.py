"""Answers about the whole cluster: overview, queues, sessions, nodes.

    a request, in a thread --> the last snapshot is new enough --> its part of that
                           `-> otherwise ask all nodes once, for all requests that wait

A snapshot costs each node some 40 µs of CPU time for each queue. While this is cheap, each request
gets a snapshot that is newer than the request. An expensive one is cached for up to a second.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from concurrent.futures import TimeoutError as LateError
from functools import wraps
from typing import Any, Final, Protocol, TypeVar

import msgspec
from aiohttp import web

from broker.errors import Code, Refused, Unavailable
from broker.findings import Finding, findings, used_of_limits
from broker.findings.task_checks import of_vhosts
from broker.http.cached_page import KEPT_FROM_S, kept_s
from broker.http.last_hour import LastHour, last_hour
from broker.http.page_clients import PageClient
from broker.sessions.combined_status import GatheredStatus
from broker.wire.access import EVERYWHERE
from broker.wire.status import QueueStatus, SessionStatus, Signs

ANSWER_S: Final = 10.0
OLDEST: Final = 5
"""Number of queues in the overview's list of queues with the oldest messages."""

T = TypeVar("T")
Gather = Callable[[str, Callable[[GatheredStatus], None]], None]


class Sums(msgspec.Struct, frozen=True, kw_only=True):
    """Sums over all queues that the user may see, except the memory queues of workers."""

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
    workers: int = 0  #: sessions of Celery workers that report their state


class QueueLoad(msgspec.Struct, frozen=True):
    """How much work a queue has."""

    waiting: int
    """Tasks that workers could get now, given pauses, holds and limits. Tasks that only wait to be
    finalized count as one."""
    running: int  #: messages that workers have
    total: int  #: both together: as many slots of workers have work


class OverviewView(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a cluster: findings, sums, and the last hour."""

    cluster: str
    node: str  #: the node that has answered
    version: str
    findings: list[Finding]  #: problems, the worst first; []: there are none
    sums: Sums
    oldest: list[QueueStatus]  #: queues whose oldest ready message waits longest
    hour: LastHour | None  #: null for users who do not see all virtual hosts
    vhosts: list[str] = []  #: that have queues or clients; those with workers first


class NodesView(msgspec.Struct, frozen=True):
    """The nodes, as they report themselves."""

    leaders: dict[int, str]  #: leader by shard; "": the shard has none
    nodes: dict[str, Signs]
    used: dict[str, int] = {}
    """How much is used of each limit; for limits of a shard, in the fullest shard."""


class ClusterLook:
    """A snapshot of the cluster, from the answers of all nodes, and the parts made from it."""

    def __init__(self, asked: float, gathered: GatheredStatus) -> None:
        self.asked = asked
        self.known = gathered.known
        status = gathered.status()
        queues = sorted(status.queues, key=lambda queue: (queue.vhost, queue.name))
        self.status = msgspec.structs.replace(status, queues=queues)
        self._parts: dict[object, Any] = {}
        self._making = threading.Lock()

    def part(self, key: object, make: Callable[[], T]) -> T:
        """Return a part of the snapshot. It is made at the first call for this key."""
        with self._making:
            if key not in self._parts:
                self._parts[key] = make()
            found: T = self._parts[key]
            return found


class Nodes(Protocol):
    """The part of the engine that asks all nodes."""

    def gather(self, what: str, then: Callable[[GatheredStatus], None]) -> None:
        """Ask all nodes, and call `then` with their answers. Only in the node's event loop."""
        ...


class ClusterPages:
    """Answers about the whole cluster. Methods with a client run in threads."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._asking = threading.Lock()
        self._look: ClusterLook | None = None
        self._kept_s = 0.0
        self._changed = 0.0  #: time of the last change; snapshots from before it are too old
        self._loop: asyncio.AbstractEventLoop | None = None

    async def begin(self, *_: object) -> None:
        """Remember the node's event loop. Call this before the first request."""
        self._loop = asyncio.get_running_loop()

    def look(self) -> ClusterLook:
        """Return a snapshot that is new, or from the cache and at most a second old."""
        wanted = time.monotonic()
        with self._asking:
            last = self._look
            if last is None or last.asked < max(wanted - self._kept_s, self._changed):
                asked, gathered = time.monotonic(), self._gathered()
                began = time.thread_time()
                last = self._look = ClusterLook(asked, gathered)
                cost_s = 2 * (time.thread_time() - began)  # the event loop took about as long
                self._kept_s = kept_s(cost_s, KEPT_FROM_S)
            return last

    def after(self, change: Callable[..., T]) -> Callable[..., T]:
        """Wrap a function that changes something, so that it drops the cached snapshot."""

        @wraps(change)
        def changing(*given: Any, **named: Any) -> T:
            try:
                return change(*given, **named)
            finally:
                self._changed = time.monotonic()  # the user wants to see the change

        return changing

    def _gathered(self) -> GatheredStatus:
        assert self._loop is not None, "begin() comes first"
        answer: Future[GatheredStatus] = Future()
        self._loop.call_soon_threadsafe(self._nodes.gather, "status", answer.set_result)
        try:
            return answer.result(ANSWER_S)
        except LateError:
            raise Unavailable(f"the nodes have not answered within {ANSWER_S:g} s") from None

    def seen(self, client: PageClient) -> list[QueueStatus]:
        """Return the queues that the user of a client may see."""
        sees = client.asker.sees
        return [queue for queue in self.look().status.queues if is_seen(sees, queue.vhost)]

    def report_of(self, session: int) -> dict[str, Any]:
        """Return what a session, such as a Celery worker's, reports about itself."""
        return next((each.info for each in self.look().status.sessions if each.id == session), {})

    # --- pages ----------------------------------------------------------------------------

    def queues(self, client: PageClient) -> bytes:
        """All queues of the virtual hosts that the user may see."""
        look, sees = self.look(), client.asker.sees
        return look.part(
            ("queues", sees),
            lambda: msgspec.json.encode(
                [queue for queue in look.status.queues if is_seen(sees, queue.vhost)]
            ),
        )

    def queue(self, client: PageClient, name: str) -> QueueStatus:
        """One queue."""
        look, place = self.look(), (client.address.vhost, name)
        by_place: Mapping[tuple[str, str], QueueStatus] = look.part(
            "by place", lambda: {(queue.vhost, queue.name): queue for queue in look.status.queues}
        )
        if place not in by_place:
            text = f"there is no queue '{name}' in virtual host '{place[0]}'"
            raise Refused(text, Code.NOT_FOUND)
        return by_place[place]

    def load(self, client: PageClient, name: str) -> QueueLoad:
        """How many worker slots a queue can keep busy.

        This is the metric for autoscalers.
        """
        queue = self.queue(client, name)
        waiting = queue.demand
        if waiting is None:  # an older node leads the queue
            waiting = 0 if queue.is_paused else queue.ready
        return QueueLoad(waiting, queue.checked_out, waiting + queue.checked_out)

    def sessions(self, client: PageClient) -> bytes:
        """All sessions of the virtual hosts that the user may see."""
        look, sees = self.look(), client.asker.sees
        return look.part(
            ("sessions", sees),
            lambda: msgspec.json.encode(
                [each for each in look.status.sessions if is_seen(sees, each.vhost)]
            ),
        )

    async def nodes(self, request: web.Request) -> NodesView:
        """Version, disk and certificate of each node, and how far other nodes lag behind it."""
        look = await asyncio.to_thread(self.look)
        signs = look.known.signs
        leaders = {each.shard: each.leader for each in look.status.shards}
        leaders |= {shard: node for node, own in signs.items() for shard in own.behind}
        return NodesView(leaders, signs, used_of_limits(look.status))

    def overview(self, client: PageClient) -> bytes:
        """Problems of the cluster, sums over its queues, and the message counts of the last hour.

        The answer has only the virtual hosts that the user may see.
        """
        look, sees = self.look(), client.asker.sees
        return look.part(("overview", sees), lambda: msgspec.json.encode(_overview(look, sees)))


def is_seen(sees: frozenset[str], vhost: str) -> bool:
    """Return whether `vhost` is one of the virtual hosts that a user sees. `*` means all."""
    return EVERYWHERE in sees or vhost in sees


def _overview(look: ClusterLook, sees: frozenset[str]) -> OverviewView:
    status, known, whole = look.status, look.known, EVERYWHERE in sees
    if not whole:
        status = msgspec.structs.replace(
            status,
            queues=[queue for queue in status.queues if is_seen(sees, queue.vhost)],
            sessions=[session for session in status.sessions if is_seen(sees, session.vhost)],
            shards=[],
            peers=[],
            limits={},
            tasks=of_vhosts(status.tasks, sees),
            open_to_everybody="",
        )
    waiting = [queue for queue in status.queues if queue.oldest_age_s is not None]
    waiting.sort(key=lambda queue: queue.oldest_age_s or 0.0, reverse=True)
    return OverviewView(
        cluster=status.cluster,
        node=status.node,
        version=status.version,
        findings=findings(status, known.signs if whole else {}),
        sums=_sums(status.queues, status.sessions),
        oldest=waiting[:OLDEST],
        hour=last_hour(known.hours, known.ended) if whole else None,
        vhosts=_vhosts(status.queues, status.sessions),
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
        if name in QueueStatus.__struct_fields__
    }
    rounded: dict[str, Any] = {
        name: round(value, 1) if isinstance(value, float) else value
        for name, value in columns.items()
    }
    workers = sum("worker" in session.info for session in sessions)
    return Sums(queues=len(kept), sessions=len(sessions), workers=workers, **rounded)
