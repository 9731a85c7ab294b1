"""Reads the state of every message from a shard's state machine."""

from enum import Enum
from typing import NamedTuple

from broker.core.shard.machine import ShardMachine
from broker.services.queues.consumers import delivery_count_of
from broker.services.queues.finalize.pending import PendingFinalizations
from broker.services.queues.machine import QueueMachine
from broker.services.queues.waiting import SINCE_SHIFT
from broker.wire.queues import Transfer

Place = tuple[int, int]
"""Location of a message: (queue, message ID)."""


class State(Enum):
    """State of a message in a queue."""

    READY = "ready"
    SCHEDULED = "scheduled"
    OUT = "checked out"
    PARKED = "parked"
    LEAVES = "departing"


class ObservedMessage(NamedTuple):
    """State and attributes of a message after an entry."""

    state: State
    priority: int = 0
    count: int = 0
    session: int = 0  #: session that has the message in flight
    token: int = 0
    transfer: Transfer | None = None
    ending: int = 0  #: reason why the task only needs finalization
    is_apart: bool = False  #: deliverable only to a worker that finalizes tasks


def read_messages(machine: ShardMachine) -> dict[Place, ObservedMessage]:
    """Return the state of every message in every queue, including outgoing transfers."""
    found: dict[Place, ObservedMessage] = {}
    books = machine[QueueMachine]._state
    for uid, queue in books.queues.items():
        for priority, ready_ids in enumerate(queue.by_priority):
            for id in ready_ids or ():
                count, ending = queue.counts.get(id, 0), queue.ending_of(id)
                found[uid, id] = ObservedMessage(State.READY, priority, count, ending=ending)
        unended = queue.pending_finalizations or PendingFinalizations()
        for id, (ending, priority, count, *_) in unended.marked.items():
            found[uid, id] = ObservedMessage(
                State.READY, priority, count, ending=ending, is_apart=True
            )
        for id, holder in queue.checked_out.items():
            if id in unended.out:  # no longer in the queue; see finalization.py
                if (parked := unended.out[id].parked) is not None:
                    found[uid, id] = ObservedMessage(
                        State.PARKED, parked.priority, parked.deliveries
                    )
                continue
            packed = holder.held[id]
            found[uid, id] = ObservedMessage(
                State.OUT,
                packed & 0xF,
                delivery_count_of(packed),
                holder.session,
                packed >> SINCE_SHIFT,
                ending=queue.ending_of(id),
            )
        if queue.attributes is None:
            continue
        for id, parked in queue.attributes.parked.items():
            found[uid, id] = ObservedMessage(State.PARKED, parked.priority, parked.deliveries)
        for priority, calendar in enumerate(queue.attributes.scheduled):
            for id in calendar or ():
                found[uid, id] = ObservedMessage(State.SCHEDULED, priority)
    for transfer in books.transfers.by_number.values():
        place = (transfer.queue, transfer.id)
        assert place not in found, place
        found[place] = ObservedMessage(
            State.LEAVES, transfer.priority, transfer.count, transfer=transfer
        )
    return found
