"""Bugs in the rules of queues and results: time, limits, dead letters, chords and watches."""

from __future__ import annotations

import pytest

from broker.client.result_watches import Watches
from broker.queues import checkpoint, message_attributes
from broker.queues.consumers import Rotation
from broker.queues.machine import QueueMachine
from broker.queues.pending_transfers import PendingTransfers
from broker.queues.queue import Queue
from broker.queues.transfers import TransferSender
from broker.queues.waiting import WaitingMessages
from broker.results.machine import ResultMachine
from broker.results.watchers import Watchers
from broker.sessions.queries import Questions
from broker.shard.sessions import DoneOperations
from broker.wire.commands import Wake, encode
from tests.mutants.edit import edit
from tests.mutants.judges import MACHINES, RULES
from tests.mutants.mutant import mutant


@mutant(RULES)
def transfer_sent_again_under_a_new_number(patch: pytest.MonkeyPatch) -> None:
    """Whoever leads the shard numbers what leaves by itself: after a change all comes twice."""
    own = "transfer.number + 1000 * shard.raft.term"
    edit(patch, TransferSender, "_routed", "transfer.number", own)


@mutant(RULES)
def transfer_not_remembered(patch: pytest.MonkeyPatch) -> None:
    """A shard does not remember what came from another one: what is sent again is there twice."""
    told = "if self.id > 0: self.done[seq] = answer; self.order.append(seq)"
    edit(patch, DoneOperations, "remember", "self.done[seq] = answer", "pass")
    edit(patch, DoneOperations, "remember", "self.order.append(seq)", told)


@mutant(RULES)
def transfer_floor_of_the_newest(patch: pytest.MonkeyPatch) -> None:
    """The floor of a shard's transfers is that of the newest one: older ones are forgotten."""
    patch.setattr(
        PendingTransfers, "floor", property(lambda self: self.next, lambda self, value: None)
    )


@mutant(RULES)
def transfers_left_by_a_new_leader(patch: pytest.MonkeyPatch) -> None:
    """A new leader sends only what leaves from then on."""
    patch.setattr(TransferSender, "enter_service", lambda self, shard: None)


@mutant(RULES)
def transfer_over_when_it_was_sent(patch: pytest.MonkeyPatch) -> None:
    """What was sent to another shard counts as arrived."""
    begun = "progress.under_way[number] = outgoing"
    edit(patch, TransferSender, "_start", begun, f"{begun}; progress.done.append(number)")


@mutant(RULES)
def unroutable_letters_are_dropped(patch: pytest.MonkeyPatch) -> None:
    """A dead letter that no queue takes is gone."""
    edit(patch, Queue, "take_in", "self.park(id, priority, count, transfer.reason)", "pass")


@mutant(RULES)
def expired_at_the_head_alone(patch: pytest.MonkeyPatch) -> None:
    """A message behind one that lives longer expires when that is gone (RabbitMQ's classic)."""
    edit(
        patch,
        Queue,
        "pass_time",
        "for id in attributes.expiries.pop_due(now, min(limit - done, self._removals_left())):",
        "for id in [i for i in attributes.expiries.pop_due(now, limit)"
        " if not any(ids and i in ids and i != ids.first for ids in self.by_priority)]:",
    )


@mutant(RULES)
def ready_a_little_early(patch: pytest.MonkeyPatch) -> None:
    """A scheduled message is ready up to 100 ms before its time."""
    edit(
        patch,
        Queue,
        "pass_time",
        "attributes.pop_due(now, limit)",
        "attributes.pop_due(now + 100, limit)",
    )


@mutant(RULES)
def all_that_waits_is_woken_by_a_new_leader(patch: pytest.MonkeyPatch) -> None:
    """Whoever leads a shard from now on has its scheduled messages delivered at once."""
    enter = TransferSender.enter_service

    def hasty(self: TransferSender, shard: object) -> None:
        enter(self, shard)  # type: ignore[arg-type]
        for queue in shard.machine[QueueMachine].queues():  # type: ignore[attr-defined]
            ids = tuple(shard.machine[QueueMachine].messages(queue))  # type: ignore[attr-defined]
            shard.inbox.add_first(encode(Wake(0, 0, 0, queue, ids)))  # type: ignore[attr-defined]

    patch.setattr(TransferSender, "enter_service", hasty)


@mutant(RULES)
def revoked_and_requeued(patch: pytest.MonkeyPatch) -> None:
    """A task that was revoked while a worker had it goes to the next one."""
    edit(patch, Queue, "_put_back", "id in self.attributes.revoked", "False")


@mutant(RULES)
def duplicates_forgotten_in_the_checkpoint(patch: pytest.MonkeyPatch) -> None:
    """After a restart or snapshot a node knows no deduplication ids."""
    edit(
        patch,
        message_attributes,
        "attributes_from",
        "due_times_from(state.seen)",
        "due_times_from(b'')",
    )
    patch.setattr(checkpoint, "attributes_from", message_attributes.attributes_from)


@mutant(RULES)
def refused_one_too_late(patch: pytest.MonkeyPatch) -> None:
    """A full queue takes one more."""
    edit(
        patch,
        Queue,
        "refusal",
        "(ready := self.ready) >= settings.length_max",
        "(ready := self.ready) > settings.length_max",
    )


@mutant(RULES)
def second_active_consumer(patch: pytest.MonkeyPatch) -> None:
    """Of a queue with a single active consumer, the youngest takes over when it comes."""
    vacant = "rotation.active is None"
    left = f"({vacant} or rotation.dismiss(rotation.active) is None)"
    edit(patch, Queue, "add", vacant, left)
    edit(patch, Rotation, "appoint", "consumer.priority > active.priority", "True")


@mutant(MACHINES)
def token_of_an_earlier_delivery(patch: pytest.MonkeyPatch) -> None:
    """What a session held goes to the next one in the entry that ended it, with one token."""
    patch.setattr(QueueMachine, "_withdraw_deliveries", lambda self, *_: None)


@mutant(RULES)
def final_result_overwritten(patch: pytest.MonkeyPatch) -> None:
    """A late PENDING or RETRY takes the place of SUCCESS (Celery's classic)."""
    edit(patch, ResultMachine, "_put", "record.flags & FINAL and command.unless_final", "False")


@mutant(MACHINES)
def claim_not_freed(patch: pytest.MonkeyPatch) -> None:
    """A chord claimed by a worker that died is never gone on with."""
    patch.setattr(ResultMachine, "end_session", lambda self, session: None)


@mutant(RULES)
def claim_for_everybody(patch: pytest.MonkeyPatch) -> None:
    """Whoever brings a part to a complete chord is told to go on with it."""
    edit(
        patch,
        ResultMachine,
        "_progress",
        "not chord.claimed and 0 < chord.total",
        "0 < chord.total",
    )


@mutant(RULES)
def watch_forgotten_at_a_new_leader(patch: pytest.MonkeyPatch) -> None:
    """A client does not say again what it watches when a shard has another leader."""
    patch.setattr(Watches, "resynced", lambda self, shard, term: None)


@mutant(RULES)
def interests_of_ended_sessions_left(patch: pytest.MonkeyPatch) -> None:
    """What an ended session watched is watched for ever."""
    patch.setattr(Watchers, "gone", lambda self, session: None)
    patch.setattr(Watchers, "look_again", lambda self: None)


@mutant(RULES, seeds=100)
def result_read_without_a_round(patch: pytest.MonkeyPatch) -> None:
    """A leader answers a question about results without making sure that it still leads."""
    edit(patch, Questions, "_take", "question.shard == MEMORY_SHARD", "True")


@mutant(RULES)
def youngest_message_first(patch: pytest.MonkeyPatch) -> None:
    """Of the messages of one priority the one that came last is served first."""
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
