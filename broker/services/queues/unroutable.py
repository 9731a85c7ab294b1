"""Keeps a Celery task that matches no binding, instead of confirming and dropping it.

The message retains its exchange and routing key, so that it can be redriven once a binding exists.
"""

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from broker import protocol as p
from broker.core.metadata.records import QueueRecord
from broker.services.queues.dead_letters import without_timing
from broker.wire import commands as c
from broker.wire import plans
from broker.wire.base import convert_struct
from broker.wire.peers import ConfirmRecord, ReplyRecord

BOUNDS: Final = {"x-max-length": 10_000, "x-max-length-bytes": 128 << 20}
"""At either bound, new tasks are rejected.

That is this queue's default `overflow`. An argument would conflict with its existing declarations.
"""


def as_kept(publish: p.Publish) -> p.Publish:
    """Remove the delay from a task, because the bounds apply only to ready messages."""
    return replace(publish, options=without_timing(publish.options))


def declare_and_keep(
    caller: plans.Caller, seq: int, enqueue: Callable[[QueueRecord], plans.Send]
) -> plans.Saga:
    """Create the virtual host's queue for unroutable tasks, and store the first one."""
    declare = convert_struct(
        c.QueueDeclare,
        caller,
        seq=seq,
        name=c.UNROUTABLE_TASKS,
        passive=False,
        flags=int(c.QueueFlag.DURABLE),
        arguments=BOUNDS,
    )
    while True:
        declared = yield plans.Send(plans.TOPOLOGY, c.encode(declare))
        if not isinstance(declared, ReplyRecord):
            raise plans.reused_seq_error(seq)
        record = QueueRecord(*declared.value)
        if isinstance((yield enqueue(record)), ConfirmRecord):
            return p.Confirmed((seq,))
        declare = replace(declare, gone=record.id)
