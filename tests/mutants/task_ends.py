"""Mutants of task finalization: a started task runs only once and must reach a final state."""

import pytest

from broker.client.queues.consuming import ConsumerManager
from broker.services.history.history import ShardHistory
from broker.services.history.statistics import ShardNumbers
from broker.services.queues import checkpoint, message_attributes, queue, state
from broker.services.queues.deduplication import DeduplicationIndex
from broker.services.queues.finalize import delivery as end_delivery
from broker.services.queues.finalize import leader as end_sorting
from broker.services.queues.finalize import pending
from broker.services.queues.finalize.leader import FinalizationProposer
from broker.services.queues.finalize.pending import PendingFinalizations
from broker.services.queues.machine import QueueMachine
from broker.services.queues.queue import Queue
from kombu_transport.channel import Channel
from kombu_transport.worker.execution import consumer, runs
from kombu_transport.worker.finalizing import finalizer
from kombu_transport.worker.finalizing.plans import Execution
from kombu_transport.worker.finalizing.reasons import FinalizeReason
from tests.mutants.edit import edit, edit_everywhere
from tests.mutants.judges import CLUSTER, COUNTS, LATE_ACKS, MACHINES, RULES, TASK_ENDS, UNENDED
from tests.mutants.mutant import mutant


@mutant(CLUSTER)
def lost_task_runs_again(patch: pytest.MonkeyPatch) -> None:
    """The message of a started task is requeued normally when its worker is lost."""
    edit(patch, Queue, "reclaim_messages", "holder.id == WORKER_ID", "False")


@mutant(CLUSTER)
def lost_task_is_forgotten(patch: pytest.MonkeyPatch) -> None:
    """A started task disappears with its worker, so its caller waits forever."""
    lose = "self._mark_lost(id, packed)"
    edit(patch, Queue, "reclaim_messages", lose, "self.ensure_attributes().forget(id)")


@mutant(CLUSTER)
def lost_task_runs_when_its_second_worker_is_lost(patch: pytest.MonkeyPatch) -> None:
    """If the worker finalizing a lost task is also lost, the next worker runs the task."""
    expires = "expires = self.attributes.out.pop(id, None)"
    edit(
        patch,
        Queue,
        "_requeue_or_dead_letter",
        expires,
        f"{expires}; self.attributes.voided.pop(id, None)",
    )


@mutant(MACHINES)
def lost_task_is_a_revoked_one_after_a_restart(patch: pytest.MonkeyPatch) -> None:
    """A checkpoint omits the reason why a message only needs finalization."""
    edit(patch, message_attributes, "restore_attributes", "state.endings or", "")
    patch.setattr(checkpoint, "restore_attributes", message_attributes.restore_attributes)


@mutant(CLUSTER)
def begun_message_sent_again_after_a_resync(patch: pytest.MonkeyPatch) -> None:
    """A reconnecting client receives the message of a task that it is already running."""
    edit(patch, QueueMachine, "_attach", "holder.id >= 0", "holder.id != -1")


@mutant(CLUSTER)
def begun_message_keeps_its_place_in_the_window(patch: pytest.MonkeyPatch) -> None:
    """A started task keeps its prefetch slot, so a worker with long tasks gets no others."""
    taken = "self._take_from(consumer, id)"
    edit(patch, Queue, "reassign", taken, "consumer.held.pop(id)")


@mutant(CLUSTER)
def end_of_a_task_is_not_told(patch: pytest.MonkeyPatch) -> None:
    """A worker does not report that a task has finished, so its message remains forever."""
    patch.setattr(ConsumerManager, "end", lambda self, delivery, outcome=0: None)


@mutant(CLUSTER)
def end_of_a_task_is_refused(patch: pytest.MonkeyPatch) -> None:
    """The broker treats a task's completion as another start."""
    edit(patch, QueueMachine, "_settle", "command.outcome == _BEGUN", "command.outcome > 3")


@mutant(MACHINES)
def task_ended_by_anybody(patch: pytest.MonkeyPatch) -> None:
    """A session can start and finalize a task that is now in flight for another session."""
    another = "consumer.session != holder.session"
    edit(patch, Queue, "reassign", another, "False")


@mutant(RULES)
def undeliverable_task_gets_no_end(patch: pytest.MonkeyPatch) -> None:
    """A poison task is dead-lettered without being finalized, so its caller waits forever."""
    edit(
        patch,
        Queue,
        "_requeue_or_dead_letter",
        "self.ends_tasks and not self.ending_of(id)",
        "False",
    )


@mutant(RULES)
def undeliverable_task_runs_again(patch: pytest.MonkeyPatch) -> None:
    """A poison task is redelivered without being marked as undeliverable."""
    mark = "self.ensure_attributes().voided[id] = _UNDELIVERABLE"
    edit(patch, Queue, "_requeue_or_dead_letter", mark, "pass")


@mutant(RULES)
def undeliverable_task_is_no_dead_letter(patch: pytest.MonkeyPatch) -> None:
    """A poison task is finalized but not kept as a dead letter for inspection."""
    is_dead = "ending == _UNDELIVERABLE"
    edit(patch, Queue, "settle", is_dead, "False")


@mutant(MACHINES)
def lost_task_dies_of_the_delivery_limit(patch: pytest.MonkeyPatch) -> None:
    """A lost task reaches the delivery limit and is removed before any worker finalizes it."""
    edit(patch, Queue, "_requeue_or_dead_letter", "self.ending_of(id) != _LOST", "True")


@mutant(TASK_ENDS)
def worker_does_not_say_what_it_runs(patch: pytest.MonkeyPatch) -> None:
    """A worker acknowledges a starting task normally, so the broker stops tracking it."""
    patch.setattr(Channel, "begin", lambda self, tag: None)


@mutant(TASK_ENDS)
def worker_does_not_say_what_has_ended(patch: pytest.MonkeyPatch) -> None:
    """Finished tasks are not reported, so they count as lost when their worker stops."""
    patch.setattr(Channel, "end", lambda self, delivery, outcome=0: None)


@mutant(TASK_ENDS)
def lost_task_is_acknowledged_without_a_result(patch: pytest.MonkeyPatch) -> None:
    """A worker acknowledges a lost task without storing its result."""
    patch.setattr(Execution, "_store", lambda self: None)


@mutant(TASK_ENDS)
def lost_task_counts_as_revoked(patch: pytest.MonkeyPatch) -> None:
    """A task whose worker was lost is reported to callers as revoked."""
    patch.setattr(consumer, "reason_for", lambda ending: FinalizeReason.REVOKED)


# --- tasks that never run -----------------------------------------------------------------


@mutant(RULES)
def expired_task_gets_no_end(patch: pytest.MonkeyPatch) -> None:
    """A task that expires or is dropped is never finalized."""
    edit(patch, Queue, "_dead_letter", "reason in ENDING_BY_REASON and self.ends.is_on", "False")


@mutant(UNENDED)
def purge_gives_scheduled_tasks_no_end(patch: pytest.MonkeyPatch) -> None:
    """A purge finalizes only the ready tasks, not the scheduled ones."""
    edit(
        patch,
        Queue,
        "schedule_finalization_of_waiting",
        "(*self.by_priority, *later)",
        "self.by_priority",
    )


@mutant(RULES)
def removed_task_goes_to_any_consumer(patch: pytest.MonkeyPatch) -> None:
    """A removed task is delivered to a consumer that cannot finalize it and runs it instead."""
    able = "any(map((consumer.arguments or {}).get, abilities))"
    edit(patch, end_delivery, "_workers_with_capacity", able, "True")


@mutant(RULES)
def end_is_lost_with_its_worker(patch: pytest.MonkeyPatch) -> None:
    """A removed task is not redelivered if its worker requeues it or is lost."""
    returned = "outcome == Outcome.REQUEUE"
    edit_everywhere(patch, "settle_removed", returned, "False", end_delivery, queue)


@mutant(RULES)
def merged_call_is_never_woken(patch: pytest.MonkeyPatch) -> None:
    """A merged call keeps waiting after the original call has finished."""
    patch.setattr(FinalizationProposer, "_wake_command", lambda *_: None)


@mutant(UNENDED)
def repeated_publish_is_a_merged_call(patch: pytest.MonkeyPatch) -> None:
    """A retried publish is merged into itself, so the task's callbacks run twice."""
    edit(patch, DeduplicationIndex, "merge", "first.task_id == task_id", "False")


@mutant(UNENDED)
def task_that_runs_elsewhere_is_revoked(patch: pytest.MonkeyPatch) -> None:
    """A task that is dead-lettered to a queue with workers is reported as revoked."""
    patch.setattr(FinalizationProposer, "_can_reach_worker", lambda *_, **__: False)


@mutant(UNENDED)
def task_with_callbacks_is_only_counted(patch: pytest.MonkeyPatch) -> None:
    """A task that ignores its result is not finalized, although its chain waits for it."""
    edit(patch, end_sorting, "_may_be_awaited", "task.body.endswith(_NO_CALLBACKS)", "True")


@mutant(UNENDED)
def ends_are_lost_in_a_checkpoint(patch: pytest.MonkeyPatch) -> None:
    """Pending finalizations of purged tasks are lost in a restart."""
    edit_everywhere(patch, "finalizations_state", "_packed(each.waiting)", "[]", pending, state)


@mutant(UNENDED)
def body_of_a_removed_task_is_swept_away(patch: pytest.MonkeyPatch) -> None:
    """The log does not retain messages that are waiting to be finalized."""
    patch.setattr(PendingFinalizations, "between", lambda *_: None)


@mutant(TASK_ENDS)
def removed_task_is_acknowledged_without_a_result(patch: pytest.MonkeyPatch) -> None:
    """A worker acknowledges a purged task without storing its result."""
    patch.setattr(finalizer, "_store_in_advance", lambda job: None)
    store = "execution.write()"
    edit(
        patch,
        finalizer.Finalizer,
        "_attempt",
        store,
        f"request.message.ending < REMOVED and {store}",
    )


# --- counting -----------------------------------------------------------------------------


@mutant(RULES)
def removed_task_is_counted_by_its_worker_too(patch: pytest.MonkeyPatch) -> None:
    """A removed task is recorded by both the broker and the worker."""
    edit(patch, QueueMachine, "_record_runs", "queue.ending_of(id) < REMOVED", "True")


@mutant(UNENDED)
def removed_task_is_counted_by_each_leader(patch: pytest.MonkeyPatch) -> None:
    """A removed task that two leaders have classified is counted twice."""
    edit(patch, PendingFinalizations, "classify", "return False", "return True")


@mutant(RULES)
def end_is_counted_twice_in_the_numbers(patch: pytest.MonkeyPatch) -> None:
    """The statistics count each finished task twice and disagree with the history."""
    count = "counts.count(end, now_ms, is_hold)"
    edit(patch, ShardNumbers, "count", count, f"{count}; {count}")


@mutant(COUNTS)
def block_is_lost_in_a_checkpoint(patch: pytest.MonkeyPatch) -> None:
    """After a restart, the task history lacks its oldest block."""
    edit(patch, ShardHistory, "state", "pack_numbers([column])", "pack_numbers([column[1:]])")


@mutant(LATE_ACKS)
def acknowledged_before_result_is_durable(patch: pytest.MonkeyPatch) -> None:
    """A busy worker acknowledges a task whose result is not confirmed."""
    edit(
        patch,
        runs,
        "reserve_result_slot",
        "= request.raftmq.result_slot",
        "= reserve_slot(request)",
    )
