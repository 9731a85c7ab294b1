"""Bugs of the machines: replicas that differ, and what a checkpoint forgets."""

from __future__ import annotations

from typing import Any

import pytest

from broker.metadata.sessions import Registry
from broker.queues import checkpoint, consumers, message_attributes, state
from broker.queues.machine import QueueMachine
from broker.queues.pending_transfers import PendingTransfers
from broker.queues.queue import Queue
from broker.queues.ready_ids import ReadyIds
from broker.shard import machine, sessions
from broker.shard.machine import ShardMachine
from broker.shard.sessions import DoneOperations
from tests.mutants.edit import edit
from tests.mutants.judges import CLUSTER, GRACES, MACHINES
from tests.mutants.mutant import mutant


@mutant(CLUSTER)
def nothing_remembered(patch: pytest.MonkeyPatch) -> None:
    """A repeated operation is done again: what was published twice is there twice."""
    patch.setattr(DoneOperations, "remember", lambda self, seq, answer: None)


@mutant(CLUSTER)
def remembered_operations_not_in_the_checkpoint(patch: pytest.MonkeyPatch) -> None:
    """After a restart or snapshot a node does again what was done before it."""
    edit(patch, sessions, "session_from", "session.remember(seq, None)", "pass")
    edit(
        patch,
        sessions,
        "session_from",
        "session.done[packed[0]] = _unpack(state.id, packed)",
        "pass",
    )
    patch.setattr(machine, "session_from", sessions.session_from)


@mutant(CLUSTER)
def checkouts_not_in_the_checkpoint(patch: pytest.MonkeyPatch) -> None:
    """After a restart or snapshot nobody holds what was delivered."""
    forgetful = checkpoint.queue_from

    def queue_from(
        saved: checkpoint.QueueState, *of_the_machine: Any
    ) -> tuple[Queue, list[consumers.Subscription]]:
        found, former_consumers = forgetful(saved, *of_the_machine)
        found.checked_out.clear()
        for holder in (*found.consumers.values(), *former_consumers):
            holder.held.clear()
        return found, former_consumers

    patch.setattr(state, "queue_from", queue_from)


@mutant(CLUSTER)
def set_order_in_apply(patch: pytest.MonkeyPatch) -> None:
    """Who is served next is taken from a set, whose order differs from node to node."""
    taken = "next(iter({*rotation.first})); rotation.first.remove(consumer)"
    edit(patch, Queue, "_check_out", "rotation.first.popleft()", taken)


@mutant(CLUSTER)
def local_clock_in_apply(patch: pytest.MonkeyPatch) -> None:
    """A machine looks at its own clock instead of the entry's time."""
    edit(
        patch,
        ShardMachine,
        "apply",
        "max(self.now_ms, now_ms)",
        "__import__('time').monotonic_ns()",
    )


@mutant(CLUSTER)
def chance_in_apply(patch: pytest.MonkeyPatch) -> None:
    """Something that is not in the log decides in `apply`."""
    moody = "consumer is None or consumer.session != session"
    edit(patch, Queue, "settle", moody, f"{moody} or __import__('random').random() < 0.01")


@mutant(GRACES)
def expiry_of_a_deposed_leader(patch: pytest.MonkeyPatch) -> None:
    """A stalled node ends sessions that have been resumed elsewhere since (etcd#15247)."""
    edit(
        patch,
        Registry,
        "close",
        "record is None or epoch not in (0, record.epoch)",
        "record is None",
    )


@mutant(CLUSTER)
def requeued_message_lost(patch: pytest.MonkeyPatch) -> None:
    """A message given back by its consumer is gone."""
    edit(patch, Queue, "settle", "outcome != _ACK", "outcome > 1")


@mutant(CLUSTER)
def messages_of_an_ended_session_lost(patch: pytest.MonkeyPatch) -> None:
    """What a dead consumer held does not return to its queue."""
    edit(
        patch,
        Queue,
        "take_back",
        "self._put_back(id, packed, Outcome.RELEASE if unended else Outcome.REQUEUE)",
        "pass",
    )


@mutant(CLUSTER)
def ended_session_keeps_what_it_held(patch: pytest.MonkeyPatch) -> None:
    """What a dead consumer held stays checked out to nobody."""
    returned = "self._state.queues[holder.queue].take_back(holder)"
    edit(patch, QueueMachine, "end_session", returned, "pass")


@mutant(MACHINES)
def settled_by_anybody(patch: pytest.MonkeyPatch) -> None:
    """A settlement counts for a message that another session holds by now."""
    edit(
        patch,
        Queue,
        "settle",
        "consumer is None or consumer.session != session",
        "consumer is None",
    )


@mutant(CLUSTER)
def newest_message_first(patch: pytest.MonkeyPatch) -> None:
    """What waits in a queue is served from its end: not first in, first out."""
    patch.setattr(ReadyIds, "take", _take_last)


def _take_last(self: ReadyIds) -> int:
    id = max(self)
    self.discard(id)
    return id


@mutant(CLUSTER)
def held_messages_not_sent_again(patch: pytest.MonkeyPatch) -> None:
    """A client that comes back does not get what was delivered while it was away."""
    edit(patch, QueueMachine, "_attach", "count in missing", "count in ()")


@mutant(MACHINES)
def expiries_of_checked_out_messages_not_in_the_checkpoint(patch: pytest.MonkeyPatch) -> None:
    """After a restart a message that comes back too late is delivered for ever."""
    patch.setattr(checkpoint, "attributes_from", _without_expiries)


def _without_expiries(
    state: message_attributes.AttributesState | None,
) -> message_attributes.Attributes | None:
    found = message_attributes.attributes_from(state)
    if found is not None:
        found.out.clear()
    return found


@mutant(MACHINES)
def dead_letter_gone_before_it_arrived(patch: pytest.MonkeyPatch) -> None:
    """A message on its way to another queue is not alive any more: its body is swept away."""
    patch.setattr(PendingTransfers, "ids", lambda self, queue: iter(()))


@mutant(MACHINES)
def scheduled_message_at_the_end(patch: pytest.MonkeyPatch) -> None:
    """A message that is due comes after those that were published while it waited."""
    edit(patch, ReadyIds, "take", "returned.first < ids[head]", "False")


@mutant(MACHINES)
def duplicate_of_itself(patch: pytest.MonkeyPatch) -> None:
    """A dead letter that comes back within its window is taken for a duplicate, and lost."""
    edit(patch, QueueMachine, "_enqueue_specially", "if command.session >= 0:\n", "if True:\n")
