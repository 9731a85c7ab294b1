"""Mutants of queue and result features: timing, limits, dead letters, chords and watches."""

import pytest

from broker.client.result_watches import Watches
from broker.core.sessions.queries import QueryDispatcher
from broker.core.shard.sessions import AppliedOperations
from broker.services.queues import checkpoint, message_attributes
from broker.services.queues.consumers import Rotation
from broker.services.queues.machine import QueueMachine
from broker.services.queues.pending_transfers import PendingTransfers
from broker.services.queues.queue import Queue
from broker.services.queues.transfers import TransferSender
from broker.services.queues.waiting import WaitingMessages
from broker.services.results.machine import ResultMachine
from broker.services.results.watchers import Watchers
from broker.wire.commands import Wake, encode
from tests.mutants.edit import edit
from tests.mutants.judges import MACHINES, RULES
from tests.mutants.mutant import mutant


@mutant(RULES)
def transfer_sent_again_under_a_new_number(patch: pytest.MonkeyPatch) -> None:
    """Each leader numbers transfers differently, so a failover duplicates them."""
    own = "transfer.number + 1000 * shard.raft.term"
    edit(patch, TransferSender, "_route", "transfer.number", own)


@mutant(RULES)
def transfer_not_remembered(patch: pytest.MonkeyPatch) -> None:
    """A shard does not deduplicate incoming transfers, so a retry duplicates the message."""
    told = "if self.id > 0: self.done[seq] = answer; self.order.append(seq)"
    edit(patch, AppliedOperations, "remember", "self.done[seq] = answer", "pass")
    edit(patch, AppliedOperations, "remember", "self.order.append(seq)", told)


@mutant(RULES)
def transfer_floor_of_the_newest(patch: pytest.MonkeyPatch) -> None:
    """A shard's transfer floor follows its newest transfer, so older ones are forgotten."""
    patch.setattr(
        PendingTransfers, "floor", property(lambda self: self.next, lambda self, value: None)
    )


@mutant(RULES)
def transfers_left_by_a_new_leader(patch: pytest.MonkeyPatch) -> None:
    """A new leader does not resume the transfers that earlier leaders started."""
    patch.setattr(TransferSender, "enter_service", lambda self, shard: None)


@mutant(RULES)
def transfer_over_when_it_was_sent(patch: pytest.MonkeyPatch) -> None:
    """A transfer to another shard counts as complete as soon as it is sent."""
    begun = "progress.under_way[number] = outgoing"
    edit(patch, TransferSender, "_start", begun, f"{begun}; progress.done.append(number)")


@mutant(RULES)
def unroutable_letters_are_dropped(patch: pytest.MonkeyPatch) -> None:
    """An unroutable dead letter is dropped instead of parked."""
    edit(
        patch,
        Queue,
        "restore_unroutable",
        "self.park(id, priority, count, transfer.reason)",
        "pass",
    )


@mutant(RULES)
def expired_at_the_head_alone(patch: pytest.MonkeyPatch) -> None:
    """Messages expire only at the head of the queue, as in RabbitMQ's classic queues."""
    edit(
        patch,
        Queue,
        "process_due",
        "for id in attributes.expiries.pop_due(now, min(limit - done, self._removals_left())):",
        "for id in [i for i in attributes.expiries.pop_due(now, limit)"
        " if not any(ids and i in ids and i != ids.first for ids in self.by_priority)]:",
    )


@mutant(RULES)
def ready_a_little_early(patch: pytest.MonkeyPatch) -> None:
    """A scheduled message becomes ready up to 100 ms early."""
    edit(
        patch,
        Queue,
        "process_due",
        "attributes.pop_due(now, limit)",
        "attributes.pop_due(now + 100, limit)",
    )


@mutant(RULES)
def all_that_waits_is_woken_by_a_new_leader(patch: pytest.MonkeyPatch) -> None:
    """A new leader delivers all scheduled messages immediately."""
    enter = TransferSender.enter_service

    def hasty(self: TransferSender, shard: object) -> None:
        enter(self, shard)  # type: ignore[arg-type]
        for queue in shard.machine[QueueMachine].view.queues():  # type: ignore[attr-defined]
            ids = tuple(shard.machine[QueueMachine].view.messages(queue))  # type: ignore[attr-defined]
            shard.inbox.add_first(encode(Wake(0, 0, 0, queue, ids)))  # type: ignore[attr-defined]

    patch.setattr(TransferSender, "enter_service", hasty)


@mutant(RULES)
def revoked_and_requeued(patch: pytest.MonkeyPatch) -> None:
    """A task that was revoked while in flight is redelivered."""
    edit(patch, Queue, "_requeue_or_dead_letter", "id in self.attributes.revoked", "False")


@mutant(RULES)
def duplicates_forgotten_in_the_checkpoint(patch: pytest.MonkeyPatch) -> None:
    """After a restart or snapshot, a node has forgotten all deduplication IDs."""
    edit(
        patch,
        message_attributes,
        "restore_attributes",
        "restore_due_times(state.seen)",
        "restore_due_times(b'')",
    )
    patch.setattr(checkpoint, "restore_attributes", message_attributes.restore_attributes)


@mutant(RULES)
def refused_one_too_late(patch: pytest.MonkeyPatch) -> None:
    """A full queue accepts one message too many."""
    edit(
        patch,
        Queue,
        "overflow_error",
        "(ready := self.ready) >= settings.length_max",
        "(ready := self.ready) > settings.length_max",
    )


@mutant(RULES)
def second_active_consumer(patch: pytest.MonkeyPatch) -> None:
    """A new consumer takes over a single-active-consumer queue from the active one."""
    vacant = "rotation.active is None"
    left = f"({vacant} or rotation.remove_consumer(rotation.active) is None)"
    edit(patch, Queue, "add", vacant, left)
    edit(patch, Rotation, "choose_active_consumer", "consumer.priority > active.priority", "True")


@mutant(MACHINES)
def token_of_an_earlier_delivery(patch: pytest.MonkeyPatch) -> None:
    """A message is redelivered with the same token in the entry that ends its session."""
    patch.setattr(QueueMachine, "_withdraw_deliveries", lambda self, *_: None)


@mutant(RULES)
def final_result_overwritten(patch: pytest.MonkeyPatch) -> None:
    """A late PENDING or RETRY overwrites SUCCESS, a well-known Celery bug."""
    edit(patch, ResultMachine, "_put", "record.flags & FINAL and command.unless_final", "False")


@mutant(MACHINES)
def claim_not_freed(patch: pytest.MonkeyPatch) -> None:
    """A chord claimed by a dead worker never completes."""
    patch.setattr(ResultMachine, "end_session", lambda self, session: None)


@mutant(RULES)
def claim_for_everybody(patch: pytest.MonkeyPatch) -> None:
    """Every worker that adds a part to a complete chord is granted the claim."""
    edit(patch, ResultMachine, "_progress", "if not chord.claimed:", "if True:")


@mutant(RULES)
def watch_forgotten_at_a_new_leader(patch: pytest.MonkeyPatch) -> None:
    """A client does not re-register its watches when a shard's leader changes."""
    patch.setattr(Watches, "on_resync", lambda self, shard, term: None)


@mutant(RULES)
def interests_of_ended_sessions_left(patch: pytest.MonkeyPatch) -> None:
    """The watches of an ended session are never removed."""
    patch.setattr(Watchers, "drop_session", lambda self, session: None)
    patch.setattr(Watchers, "drop_ended_sessions", lambda self: None)


@mutant(RULES, seeds=100)
def result_read_without_a_round(patch: pytest.MonkeyPatch) -> None:
    """A leader answers a result query without confirming that it is still the leader."""
    edit(patch, QueryDispatcher, "_accept", "question.shard == MEMORY_SHARD", "True")


@mutant(RULES)
def youngest_message_first(patch: pytest.MonkeyPatch) -> None:
    """Within one priority, the newest message is delivered first."""
    edit(
        patch,
        WaitingMessages,
        "take",
        "id = ready_ids.take()",
        "id = max(ready_ids); ready_ids.discard(id)",
    )
    edit(
        patch,
        WaitingMessages,
        "take",
        "ready_ids.returned is None and ready_ids.head == len(ready_ids.ids)",
        "not ready_ids",
    )
