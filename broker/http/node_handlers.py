"""HTTP handlers for node status, metrics, log level, membership, limits and backups."""

import asyncio
import logging
import os
import secrets
import time
from collections import deque
from collections.abc import Callable, Mapping
from functools import cache, partial
from typing import Any, Final, Literal, Protocol

import msgspec
from aiohttp import web

from broker.actions.nodes import LeaderChange, NodeChange, ReplicaChange
from broker.config import split_address
from broker.core.cluster.backup import BackupPull, BackupTicket
from broker.core.cluster.counters import Counters, NodeLimits
from broker.core.cluster.members.changes import DRY_RUN, OK, MembershipChanges
from broker.core.sessions.combined_status import GatheredStatus
from broker.core.sessions.queries import BackupQueries
from broker.core.shard.contract import Refusal
from broker.errors import Code, Refused
from broker.health.task_checks import hide_error_messages
from broker.http.access import ACCESS, current_user
from broker.http.cached_response import CachedResponse
from broker.http.metrics import CONTENT_TYPE, Measurement, measure, render_metrics
from broker.http.responses import BadRequest, error, response
from broker.system.futures import resolve
from broker.version import __version__
from broker.wire.access import ALL_VHOSTS
from broker.wire.status import (
    ClusterStatus,
    NodeStatus,
    ShardMove,
    encode_cluster,
    encode_status,
)

CHANGE_S = 5.0
"""Timeout in seconds for a limit change to take effect on this node."""
LIMITS_POLL_S = 0.02
"""Polling interval in seconds while waiting for a limit change."""
ATTEMPTS = 50
"""Number of polls after which a limit change is resubmitted."""
MEMBERS_S = 10.0
"""Timeout in seconds for a membership change."""
MEMBERS_POLL_S = 0.1
BACKUPS_MAX = 64
"""Maximum number of backups whose tickets stay valid. An older backup must be started again."""
BACKUP_S = 5.0
"""Timeout in seconds for a shard's leader to return a backup part."""
METRICS_PAUSE_S = 0.0002
"""Seconds for which the thread that renders metrics pauses to let the event loop run."""


class LazyOpenApiDocument:
    """The OpenAPI document, generated on first use."""

    def __init__(self, make: Callable[[], Any]) -> None:
        self.made: Callable[[], bytes] = cache(lambda: msgspec.json.encode(make()))


DOCUMENT: Final = web.AppKey("document", LazyOpenApiDocument)


class PathList(msgspec.Struct, frozen=True):
    """All routes, in the form `GET /queues`."""

    paths: list[str]


class NewLogLevel(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A log level."""

    level: Literal["debug", "info", "warning", "error"]


class EngineView(Protocol):
    """The interface through which the HTTP server accesses the engine."""

    @property
    def node(self) -> str:
        """The name of the node."""
        ...

    @property
    def counters(self) -> Counters: ...

    def gather(
        self, what: str, then: Callable[[GatheredStatus], None], only: tuple[str, str] | None = None
    ) -> None:
        """Query all nodes and call `then` with the combined responses."""
        ...

    def capture_status(self, then: Callable[[Callable[[], NodeStatus]], None]) -> None:
        """Capture the node's state, and pass `then` a thread-safe builder of its status."""
        ...

    def readiness(self) -> tuple[bool, str]:
        """Return whether the node is ready to serve clients and, if not, why."""
        ...

    @property
    def changes(self) -> MembershipChanges:
        """The membership changes that operators have requested."""
        ...

    def members(self) -> ClusterStatus:
        """Return the cluster membership."""
        ...

    def limits(self) -> dict[str, int]:
        """Return the limits currently in effect."""
        ...

    def change_limits(self, changes: Mapping[str, int]) -> str:
        """Request a change of limits. Return an error message, or "" if it was submitted."""
        ...

    @property
    def backups(self) -> BackupQueries:
        """The component that fetches backup parts from shard leaders."""
        ...


class NodeHandlers:
    """Handlers for node-level and membership routes. They run on the node's event loop."""

    def __init__(self, view: EngineView) -> None:
        self._view = view
        self._statuses = {
            each: CachedResponse(self._capture_status, partial(_encode_node_status, each))
            for each in (False, True)
        }
        """The status with and without error messages, by whether the user may read all of them."""
        rest = partial(time.sleep, METRICS_PAUSE_S)
        self._metrics = CachedResponse(self._measure, partial(render_metrics, rest=rest))
        self._tickets: deque[str] = deque(maxlen=BACKUPS_MAX)

    async def _capture_status(self) -> Callable[[], NodeStatus]:
        captured: asyncio.Future[Callable[[], NodeStatus]] = asyncio.Future()
        self._view.capture_status(partial(resolve, captured))
        return await captured

    async def _measure(self) -> Measurement:
        status = await self._capture_status()
        return measure(self._view.counters, status)

    def name(self) -> str:
        """Return the name of this node."""
        return self._view.node

    def record_usage(self, limit: str, used: int, maximum: int) -> None:
        """Record the usage of one of the HTTP API's limits, for health checks."""
        self._view.counters.of(NodeLimits).record(limit, used, maximum, f"node {self._view.node}")

    async def document(self, request: web.Request) -> bytes:
        """Return the OpenAPI document for this API."""
        return await asyncio.to_thread(request.app[DOCUMENT].made)

    async def paths(self, request: web.Request) -> bytes:
        """List all routes."""
        found = {
            f"{route.method} {route.resource.canonical}"
            for route in request.app.router.routes()
            if route.resource is not None and route.method != "HEAD"
        }
        in_order = sorted(found, key=lambda path: path.split()[::-1])
        return msgspec.json.format(msgspec.json.encode({"paths": in_order}))

    async def health(self, request: web.Request) -> object:
        """Liveness probe: return 200 while the process is running."""
        return {"alive": True}

    async def ready(self, request: web.Request) -> object:
        """Readiness probe: return 200 if the node can serve clients, otherwise 503."""
        ready, reason = self._view.readiness()
        if ready:
            return {"ready": True}
        # The reason contains node names, so with security on it is available only from /status.
        told = {"reason": reason} if request.app[ACCESS].is_security_off(request) else {}
        return response({"ready": False, **told}, 503)

    async def status(self, request: web.Request) -> bytes:
        """Return the status of this node, including its shards, queues and sessions."""
        return await self._statuses[ALL_VHOSTS in current_user().readable_vhosts].get()

    async def metrics(self, request: web.Request) -> web.Response:
        """Return Prometheus metrics."""
        return web.Response(body=await self._metrics.get(), headers={"Content-Type": CONTENT_TYPE})

    async def log_level(self, request: web.Request) -> object:
        """Return this node's log level."""
        level = logging.getLogger("raftmq").getEffectiveLevel()
        return {"level": logging.getLevelName(level).lower()}

    async def change_log(self, request: web.Request, body: NewLogLevel) -> object:
        """Set this node's log level until it restarts, for example `{"level": "debug"}`."""
        logging.getLogger("raftmq").setLevel(body.level.upper())
        return {"level": body.level}

    async def members(self, request: web.Request) -> bytes:
        """List the members of the cluster."""
        return encode_cluster(self._view.members())

    async def change_members(self, request: web.Request, body: NodeChange, *, kind: str) -> object:
        """Add, promote or remove a node."""
        host, port = split_address(body.address)
        if (kind == "add") != bool(body.address) or (body.address and not host):
            raise BadRequest(
                f"address {body.address!r}: `add` requires host:peer-port, such as 192.0.2.4:7651; "
                "other operations take no address"
            )
        if body.promote and kind != "add":
            raise BadRequest("promote: only `add` accepts this field")
        return await self._change(kind, body.dry_run, body.node, host, port, promote=body.promote)

    async def change_replicas(
        self, request: web.Request, body: ReplicaChange, *, kind: str
    ) -> object:
        """Change the replication factor."""
        return await self._change(kind, body.dry_run, "", "", 0, replicas=body.replicas)

    async def change_leaders(
        self, request: web.Request, body: LeaderChange, *, kind: str
    ) -> object:
        """Change which nodes lead the shards. `rebalance` is the only change that moves
        replicas.
        """
        if (kind in ("rebalance", "finalize")) == bool(body.node):
            needed = f"`{kind}` takes no node" if body.node else f"`{kind}` requires a node name"
            raise BadRequest(f"node: {needed}")
        if body.shards and kind != "transfer":
            raise BadRequest("shards: only `transfer` accepts this field")
        return await self._change(kind, body.dry_run, body.node, "", 0, body.shards)

    async def moves(self, request: web.Request) -> list[ShardMove]:
        """List the replica moves that `rebalance` would make to even out the nodes."""
        sizes: asyncio.Future[dict[int, int]] = asyncio.get_running_loop().create_future()
        moves = self._view.members().uneven
        if moves:
            self._view.gather("sizes", lambda gathered: resolve(sizes, gathered.known.sizes))
        known = await sizes if moves else {}
        return [msgspec.structs.replace(move, bytes=known.get(move.shard)) for move in moves]

    async def _change(self, kind: str, dry_run: bool, *body: Any, **options: Any) -> object:
        changes = self._view.changes
        number = changes.begin(DRY_RUN + kind if dry_run else kind, *body, **options)
        try:
            for _ in range(int(MEMBERS_S / MEMBERS_POLL_S)):
                verdict = changes.poll(number)
                if verdict is not None:
                    break
                await asyncio.sleep(MEMBERS_POLL_S)
        finally:
            changes.end(number)
        if verdict is None:
            text = (
                f"the leader of shard 0 did not respond within {MEMBERS_S:g} s, so the change may "
                "or may not have been applied: check /cluster/members and retry if necessary"
            )
            return error(503, text)
        if dry_run and verdict.code == Code.INVALID_ARGUMENT and DRY_RUN in verdict.text:
            return {"done": "the leader runs a version that cannot validate; nothing was changed"}
        if verdict.code != OK:
            raise Refused(verdict.text, verdict.code)
        return {"done": verdict.text}

    async def limits(self, request: web.Request) -> object:
        """Return the cluster's limits."""
        return self._view.limits()

    async def change_limits(self, request: web.Request, body: dict[str, msgspec.Raw]) -> object:
        """Change cluster limits, for example `{"queues_max": 50000}`."""
        changes: dict[str, int] = {}
        for name, value in body.items():
            try:
                changes[name] = msgspec.json.decode(value, type=int)
            except msgspec.DecodeError as fault:
                raise BadRequest(f"{name}: {fault}") from fault
        for attempt in range(int(CHANGE_S / LIMITS_POLL_S)):
            # Resubmit periodically, because the request is lost if the leader of shard 0 fails.
            if attempt % ATTEMPTS == 0 and (text := self._view.change_limits(changes)):
                raise BadRequest(text)
            await asyncio.sleep(LIMITS_POLL_S)
            limits = self._view.limits()
            if changes.items() <= limits.items():
                return limits
        text = (
            f"the new limits did not take effect within {CHANGE_S:g} s: check /status to confirm "
            "that shard 0 has a leader, then retry"
        )
        return error(503, text)

    async def begin_backup(self, request: web.Request) -> BackupTicket:
        """Start a backup, as `raftmq backup` does.

        The response contains a ticket that is required to fetch the parts, which ensures that every
        backup appears in the audit log.
        """
        self._tickets.append(secrets.token_hex(16))
        view = self._view
        cluster, shards = view.members().cluster, view.backups.shards
        return BackupTicket(cluster, shards, __version__, self._tickets[-1])

    async def back_up(self, request: web.Request, shard: str, body: BackupPull) -> web.Response:
        """Return the next part of a shard's backup. Used by `raftmq backup`.

        The response is a `BackupAnswer` encoded as MessagePack.
        """
        if body.ticket not in self._tickets:
            return error(409, "unknown ticket: start the backup with POST /cluster/backup")
        if len(shard) > 5 or int(shard) >= self._view.backups.shards:
            raise Refused(f"there is no shard {shard}", Code.NOT_FOUND)
        answered: asyncio.Future[msgspec.Raw | Refusal] = asyncio.get_running_loop().create_future()
        give_up = self._view.backups.ask(int(shard), body.wish, partial(resolve, answered))
        try:
            answer = await asyncio.wait_for(answered, BACKUP_S)
        except TimeoutError:
            text = f"the leader of shard {shard} did not respond within {BACKUP_S:g} s: try again"
            return error(503, text)
        finally:
            give_up()
        if isinstance(answer, Refusal):
            raise Refused(answer.text, answer.code)
        return web.Response(body=bytes(answer), content_type="application/octet-stream")


def _encode_node_status(may_read: bool, look: Callable[[], NodeStatus]) -> bytes:
    status = hide_error_messages(look(), lambda vhost: may_read)
    return encode_status(msgspec.structs.replace(status, pid=os.getpid()))
