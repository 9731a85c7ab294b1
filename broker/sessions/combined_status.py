"""Combines the status of one node with the counts that other nodes know better.

A client that asks about the whole cluster gets this combined status.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec

from broker.metadata.records import QueueRecord
from broker.metadata.routing import Governed
from broker.sessions.pauses import PauseDecision, with_pauses
from broker.wire.access import AuditRecord
from broker.wire.base import shown
from broker.wire.cache import DirectoryView
from broker.wire.commands import QueueFlag
from broker.wire.keys import KeyCount
from broker.wire.settings import described
from broker.wire.status import (
    Hour,
    NodeStatus,
    QueueStatus,
    ShardTasks,
    Signs,
)

# Plain numbers: an `&` with a member of an enum would double the cost of a queue's status.
_DURABLE = int(QueueFlag.DURABLE)
_EXCLUSIVE = int(QueueFlag.EXCLUSIVE)
_AUTO_DELETE = int(QueueFlag.AUTO_DELETE)


class Counts(msgspec.Struct, frozen=True, array_like=True):
    """The counts of a queue, with the fields of `QueueStatus`."""

    ready: int = 0
    checked_out: int = 0
    consumers: int = 0
    scheduled: int = 0
    parked: int = 0
    departing: int = 0
    oldest_age_s: float | None = None
    ready_bytes: int | None = None
    publish_rate: float = 0.0
    deliver_rate: float = 0.0
    ack_rate: float = 0.0
    keys: int | None = None
    largest_keys: list[KeyCount] = []
    demand: int | None = None
    unfinalized: int = 0


class Known(msgspec.Struct, array_like=True):
    """What one node knows better than the others: its part of a cluster-wide answer."""

    counts: dict[int, Counts] = {}  #: by queue, for queues that the node leads or keeps
    infos: dict[int, dict[str, Any]] = {}
    """By session: what the node's own clients say about themselves."""
    caches: dict[str, DirectoryView] = {}  #: by node
    cut: dict[int, str] = {}
    """By session: why its client could not go on if clients had to log in."""
    open: dict[str, list[str]] = {}
    """By node: which settings it lacks for a cluster with security."""
    hours: dict[str, Hour] = {}  #: by node
    signs: dict[str, Signs] = {}  #: by node
    alone: dict[str, bool] = {}  #: by node: whether only its own machine can reach it
    sizes: dict[int, int] = {}
    """By shard that the node leads, and that would move: about the bytes of a copy."""
    ended: dict[int, Hour] = {}
    """By boot: what nodes had counted in the last hour before they stopped or were cut off."""
    records: dict[str, list[AuditRecord]] = {}  #: by node: the last ones of its audit log
    pauses: dict[str, list[PauseDecision]] = {}  #: by node: the last ones of its audit log
    tasks: dict[int, ShardTasks] = {}  #: by shard that the node leads


def queue_status(record: QueueRecord, governed: Governed, counts: Counts) -> QueueStatus:
    """Return the status of a queue, with its counts."""
    return QueueStatus(
        vhost=record.vhost,
        name=record.name,
        shard=record.shard,
        durable=bool(record.flags & _DURABLE),
        exclusive=bool(record.flags & _EXCLUSIVE),
        auto_delete=bool(record.flags & _AUTO_DELETE),
        **msgspec.structs.asdict(counts),
        arguments=shown(record.arguments),
        policy=governed.policy,
        settings=described(governed.settings),
    )


class GatheredStatus(NamedTuple):
    """What the nodes have said, before it is put together. Any thread may do that."""

    look: Callable[[], NodeStatus]  #: the status as the node that has asked sees it
    known: Known
    ids: dict[tuple[str, str], int]  #: (vhost, queue) -> its id

    def status(self) -> NodeStatus:
        """Return the status of the node, with the best counts."""
        status, known = self.look(), self.known
        queues = []
        for queue in status.queues:
            counts = known.counts.get(self.ids.get((queue.vhost, queue.name), 0))
            if counts is not None:
                queue = msgspec.structs.replace(queue, **msgspec.structs.asdict(counts))
            queues.append(queue)
        queues = with_pauses(queues, known.pauses.values())
        sessions = [
            msgspec.structs.replace(session, info=known.infos[session.id])
            if session.id in known.infos
            else session
            for session in status.sessions
        ]
        tasks = status.tasks | known.tasks
        return msgspec.structs.replace(status, queues=queues, sessions=sessions, tasks=tasks)


@dataclass(slots=True)
class Inspection:
    """A question to all nodes that waits for their replies."""

    asked_ms: int
    missing: set[str]
    known: Known
    then: Callable[[Known], None]

    def add(self, node: str, value: object) -> bool:
        """Add a node's reply. Return True if no reply is missing any more."""
        self.missing.discard(node)
        with suppress(msgspec.ValidationError):  # a node of another version: treat it as silent
            told = msgspec.convert(value, Known)
            for name in Known.__struct_fields__:
                getattr(self.known, name).update(getattr(told, name))
        return not self.missing


def report(what: str, known: Known, status: NodeStatus) -> Any:
    """Return plain data for a client: all of a status, or the part that was asked for."""
    if what == "security":
        cut_off = [
            {**msgspec.to_builtins(each), "why": known.cut[each.id]}
            for each in status.sessions
            if each.id in known.cut
        ]
        nodes = sorted({status.node, *(peer.node for peer in status.peers)})
        lacks = {node: known.open.get(node) for node in nodes}
        if all(lacks.values()) and all(known.alone.get(node) for node in nodes):
            # On one machine nodes need no secret, but if one has it, all must have it.
            lacks = {node: [] for node in nodes}
        return {"sessions": cut_off, "nodes": lacks}
    if what == "caches":
        return msgspec.to_builtins([view for _, view in sorted(known.caches.items())])
    plain = msgspec.to_builtins(status)
    return plain if what == "status" else plain[what]
