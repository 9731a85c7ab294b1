"""A queue state machine, by default with small limits."""

from __future__ import annotations

from broker.server.services import MACHINES
from broker.shard.limits import Limits
from broker.shard.machine import ShardMachine

LIMITS = Limits(window_max=6)


def machine(limits: Limits = LIMITS) -> ShardMachine:
    return ShardMachine(MACHINES, shard=1, shards=2, limits=limits, place=lambda vhost, name: 1)
