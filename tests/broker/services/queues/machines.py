"""A queue state machine, by default with small limits."""

from broker.core.shard.limits import Limits
from broker.core.shard.machine import ShardMachine
from broker.server.services import MACHINES
from broker.wire.queues import Outcome

LIMITS = Limits(window_max=6)
STARTS = (Outcome.BEGUN, Outcome.MARK, Outcome.UNMARK)
"""The outcomes that leave a message in flight."""


def machine(limits: Limits = LIMITS) -> ShardMachine:
    return ShardMachine(MACHINES, shard=1, shards=2, limits=limits, place=lambda vhost, name: 1)
