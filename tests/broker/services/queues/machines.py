"""A queue state machine, by default with small limits."""

from __future__ import annotations

from broker.core.shard.limits import Limits
from broker.core.shard.machine import ShardMachine
from broker.server.services import MACHINES

LIMITS = Limits(window_max=6)


def machine(limits: Limits = LIMITS) -> ShardMachine:
    return ShardMachine(MACHINES, shard=1, shards=2, limits=limits, place=lambda vhost, name: 1)
