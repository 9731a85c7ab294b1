"""Records for declared exchanges, queues, bindings and policies, and their checkpoint format."""

from typing import Any

import msgspec

from broker.wire.commands import Arguments
from broker.wire.set_aside import PausedTask

type Owners = dict[str, str]
"""The application that last set each argument of a queue or exchange."""


class ExchangeRecord(msgspec.Struct, frozen=True, array_like=True):
    """A declared exchange."""

    vhost: str
    name: str
    kind: str  #: direct, fanout, topic or headers
    durable: bool
    auto_delete: bool
    internal: bool
    arguments: Arguments | None


class QueueRecord(msgspec.Struct, frozen=True, array_like=True):
    """A declared queue."""

    id: int
    vhost: str
    name: str
    flags: int
    arguments: Arguments | None
    shard: int
    owner: int  #: the session that owns an exclusive queue; 0 for other queues


class BindingState(msgspec.Struct, frozen=True, array_like=True):
    """The checkpoint form of a binding from an exchange to a queue or another exchange."""

    vhost: str
    exchange: str
    routing_key: str
    queue: int  #: 0 if the destination is an exchange
    arguments: Arguments | None
    destination: str = ""  #: the name of the destination exchange


class PolicyRecord(msgspec.Struct, frozen=True, array_like=True):
    """A policy: settings for all queues and exchanges whose names match a pattern."""

    vhost: str
    name: str
    pattern: str  #: see `Pattern`
    apply_to: str  #: "queues", "exchanges" or "all"
    priority: int  #: the highest matching priority applies; ties are broken by name
    settings: dict[str, Any]  #: keyed by argument name without the `x-` prefix


class OwnersState(msgspec.Struct, frozen=True, array_like=True):
    """The checkpoint form of the `Owners` of a queue or exchange."""

    vhost: str
    name: str
    is_exchange: bool
    owners: Owners


class TopologyState(msgspec.Struct, frozen=True, array_like=True):
    """The checkpoint form of the topology, excluding the predeclared exchanges."""

    version: int
    exchanges: list[ExchangeRecord]
    queues: list[QueueRecord]
    bindings: list[BindingState]
    policies: list[PolicyRecord] = []
    policies_index: int = 0
    paused: list[int] | None = None
    """Sorted IDs of the individually paused queues, or None if pausing has never been used."""
    has_limits: bool = False  #: concurrency and rate limits in queue arguments are in effect
    paused_tasks: list[PausedTask] = []
