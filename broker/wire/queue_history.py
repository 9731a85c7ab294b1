"""Queue history: the client operation, its response, and the samples that nodes exchange."""

from typing import Final, NamedTuple

import msgspec

from broker.wire.base import ClientOperation

SAMPLE_MS: Final = 10_000
"""Interval at which a shard's leader samples its queues."""
KEPT_MS: Final = {SAMPLE_MS: 3_600_000, 300_000: 86_400_000, 3_600_000: 7 * 86_400_000}
"""How long each resolution is kept, finest first."""
STEPS_MAX: Final = 400
"""Maximum number of steps in a response."""
RECORDED_QUEUES_MAX: Final = 1500
"""Maximum number of queues with messages or traffic in one interval, split evenly among the shards.

Beyond it, the least busy queues have a gap. They still count in the totals.
"""


def resolution_of(step_ms: int) -> int:
    """Return the coarsest resolution that divides a step, which is a multiple of `SAMPLE_MS`."""
    return max(each for each in KEPT_MS if step_ms % each == 0)


def retention_ms(resolution_ms: int) -> int:
    """Return how long a resolution is kept, with a margin for the first step of a chart."""
    return KEPT_MS[resolution_ms] * 25 // 24


class ReadQueueHistory(ClientOperation, frozen=True, tag=140):
    """Get the depth, age and rates of a queue over time. Reply: a `QueueHistory`."""

    queue: str | None  #: None selects the totals of the virtual host
    since_ms: int
    until_ms: int  #: 0 means now
    step_ms: int


class QueueStep(msgspec.Struct, frozen=True):
    """A queue's statistics in one interval. The values are null if it was not sampled."""

    at_ms: int  #: start of the interval
    coverage: float = 0.0  #: the part of the interval that was sampled, from 0 to 1
    ready_max: int | None = None  #: highest sampled number of ready messages
    oldest_age_max_s: float | None = None  #: highest sampled age of the oldest ready message
    publish_rate: float | None = None  #: mean messages per second in the sampled part
    ack_rate: float | None = None
    publish_rate_max: float | None = None  #: messages per second in the busiest 10 seconds
    ack_rate_max: float | None = None


class QueueHistory(msgspec.Struct, frozen=True):
    """The statistics of a queue, or the totals of a virtual host, over time."""

    step_ms: int
    until_ms: int  #: end of the data, which may be within the last step
    steps: list[QueueStep]  #: oldest first


class QueueRow(NamedTuple):
    """What is recorded about a queue in one interval."""

    samples: int = 0  #: number of samples that the other fields summarize
    published: int = 0
    acked: int = 0
    ready_max: int = 0
    age_max_ds: int = 0  #: in tenths of a second
    published_max: int = 0  #: in one sample
    acked_max: int = 0


class QueueTable(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The rows of one shard's queues in one interval. The default is a gap."""

    idle_samples: int = 0  #: number of samples in which the queues without a row were idle
    rows: bytes = b""  #: see `broker.services.queues.history.tables`


class ShardSample(msgspec.Struct, frozen=True, array_like=True):
    """A leader's sample of one shard."""

    start_ms: int
    queues: QueueTable
    totals: dict[str, QueueRow]  #: by virtual host
    delivered: int | None = None  #: from all recorded queues; None if 0.2.0 recorded the sample


class ClusterTotals(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The sum of all shards' samples of one interval. None means unknown."""

    published: int | None = None
    delivered: int | None = None
    acked: int | None = None
    ready: int | None = None
