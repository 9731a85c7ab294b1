"""State machine mutants: diverging replicas and incomplete checkpoints."""

from typing import Any

import pytest

from broker.core.metadata.sessions import Registry
from broker.core.shard import machine, sessions
from broker.core.shard.machine import ShardMachine
from broker.core.shard.sessions import AppliedOperations
from broker.services.queues import checkpoint, consumers, message_attributes, state
from broker.services.queues.machine import QueueMachine
from broker.services.queues.pending_transfers import PendingTransfers
from broker.services.queues.queue import Queue
from broker.services.queues.ready_ids import ReadyIds
from tests.mutants.edit import edit
from tests.mutants.judges import CLUSTER, GRACES, MACHINES
from tests.mutants.mutant import mutant


@mutant(CLUSTER)
def nothing_remembered(patch: pytest.MonkeyPatch) -> None:
    """A retried operation is applied again, which duplicates a published message."""
    patch.setattr(AppliedOperations, "remember", lambda self, seq, answer: None)


@mutant(CLUSTER)
def remembered_operations_not_in_the_checkpoint(patch: pytest.MonkeyPatch) -> None:
    """After a restart or snapshot, a node no longer deduplicates earlier operations."""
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
    """After a restart or snapshot, in-flight messages belong to no consumer."""
    forgetful = checkpoint.restore_queue

    def queue_from(
        saved: checkpoint.QueueState, *of_the_machine: Any
    ) -> tuple[Queue, list[consumers.Subscription]]:
        found, former_consumers = forgetful(saved, *of_the_machine)
        found.checked_out.clear()
        for holder in (*found.consumers.values(), *former_consumers):
            holder.held.clear()
        return found, former_consumers

    patch.setattr(state, "restore_queue", queue_from)


@mutant(CLUSTER)
def set_order_in_apply(patch: pytest.MonkeyPatch) -> None:
    """The next consumer is taken from a set, whose order differs between nodes."""
    taken = "next(iter({*rotation.first})); rotation.first.remove(consumer)"
    edit(patch, Queue, "_check_out", "rotation.first.popleft()", taken)


@mutant(CLUSTER)
def local_clock_in_apply(patch: pytest.MonkeyPatch) -> None:
    """The state machine reads the local clock instead of the entry's time."""
    edit(
        patch,
        ShardMachine,
        "apply",
        "max(self.now_ms, now_ms)",
        "__import__('time').monotonic_ns()",
    )


@mutant(CLUSTER)
def chance_in_apply(patch: pytest.MonkeyPatch) -> None:
    """`apply` depends on randomness that is not in the log."""
    moody = "consumer is None or consumer.session != session"
    edit(patch, Queue, "settle", moody, f"{moody} or __import__('random').random() < 0.01")


@mutant(GRACES)
def expiry_of_a_deposed_leader(patch: pytest.MonkeyPatch) -> None:
    """A stalled node expires sessions that have since resumed elsewhere (etcd#15247)."""
    edit(
        patch,
        Registry,
        "close",
        "record is None or epoch not in (0, record.epoch)",
        "record is None",
    )


@mutant(CLUSTER)
def requeued_message_lost(patch: pytest.MonkeyPatch) -> None:
    """A message requeued by its consumer is lost."""
    edit(patch, Queue, "settle", "outcome != _ACK", "outcome > 1")


@mutant(CLUSTER)
def messages_of_an_ended_session_lost(patch: pytest.MonkeyPatch) -> None:
    """A dead consumer's in-flight messages are lost instead of requeued."""
    edit(
        patch,
        Queue,
        "reclaim_messages",
        "self._requeue_or_dead_letter(id, packed, Outcome.RELEASE if release else Outcome.REQUEUE)",
        "pass",
    )


@mutant(CLUSTER)
def ended_session_keeps_what_it_held(patch: pytest.MonkeyPatch) -> None:
    """A dead consumer's messages stay in flight forever."""
    returned = "self._state.queues[holder.queue].reclaim_messages(holder)"
    edit(patch, QueueMachine, "end_session", returned, "pass")


@mutant(MACHINES)
def settled_by_anybody(patch: pytest.MonkeyPatch) -> None:
    """A session can settle a message that is now in flight for another session."""
    edit(
        patch,
        Queue,
        "settle",
        "consumer is None or consumer.session != session",
        "consumer is None",
    )


@mutant(CLUSTER)
def newest_message_first(patch: pytest.MonkeyPatch) -> None:
    """A queue delivers its newest message first."""
    patch.setattr(ReadyIds, "take", _take_last)


def _take_last(self: ReadyIds) -> int:
    id = max(self)
    self.discard(id)
    return id


@mutant(CLUSTER)
def held_messages_not_sent_again(patch: pytest.MonkeyPatch) -> None:
    """A reconnecting client does not receive the deliveries it missed."""
    edit(patch, QueueMachine, "_attach", "in missing:", "in ():")


@mutant(MACHINES)
def expiries_of_checked_out_messages_not_in_the_checkpoint(patch: pytest.MonkeyPatch) -> None:
    """After a restart, an in-flight message no longer expires when it is requeued."""
    patch.setattr(checkpoint, "restore_attributes", _without_expiries)


def _without_expiries(
    state: message_attributes.MessageAttributesState | None,
) -> message_attributes.MessageAttributes | None:
    found = message_attributes.restore_attributes(state)
    if found is not None:
        found.out.clear()
    return found


@mutant(MACHINES)
def dead_letter_gone_before_it_arrived(patch: pytest.MonkeyPatch) -> None:
    """A message in transfer to another queue is not considered live, so its body is swept."""
    patch.setattr(PendingTransfers, "ids", lambda self, queue: iter(()))


@mutant(MACHINES)
def scheduled_message_at_the_end(patch: pytest.MonkeyPatch) -> None:
    """A message that becomes due is queued behind those published while it was scheduled."""
    edit(patch, ReadyIds, "take", "returned.first < ids[head]", "False")


@mutant(MACHINES)
def duplicate_of_itself(patch: pytest.MonkeyPatch) -> None:
    """A dead letter that returns within its deduplication window is dropped as a duplicate."""
    edit(patch, QueueMachine, "_enqueue_slow_path", "if command.session >= 0:\n", "if True:\n")
