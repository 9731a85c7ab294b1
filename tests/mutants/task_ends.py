"""Bugs of tasks that run only once: the broker knows who runs them, and each is to get an end."""

from __future__ import annotations

import pytest

from broker.client.queues.consuming import Consuming
from broker.queues import checkpoint, message_attributes, queue, state
from broker.queues.deduplication import SeenIds
from broker.queues.finalize import delivery as end_delivery
from broker.queues.finalize import leader as end_sorting
from broker.queues.finalize import pending as unended
from broker.queues.finalize.leader import EndSorting
from broker.queues.finalize.pending import Unended
from broker.queues.machine import QueueMachine
from broker.queues.queue import Queue
from broker.tasks.history import ShardHistory
from broker.tasks.numbers import ShardNumbers
from kombu_transport.message import Message
from kombu_transport.worker import consumer, finalizer
from tests.mutants.edit import edit, edit_everywhere
from tests.mutants.judges import CLUSTER, COUNTS, MACHINES, RULES, TASK_ENDS, UNENDED
from tests.mutants.mutant import mutant


@mutant(CLUSTER)
def lost_task_runs_again(patch: pytest.MonkeyPatch) -> None:
    """The message of a task that had begun goes back to its queue as any other message."""
    edit(patch, Queue, "take_back", "holder.id == WORKER_ID", "False")


@mutant(CLUSTER)
def lost_task_is_forgotten(patch: pytest.MonkeyPatch) -> None:
    """A task that had begun is gone with its worker: who waits for it waits for ever."""
    lose = "self._lose(id, packed)"
    edit(patch, Queue, "take_back", lose, "self.made_attributes().forget(id)")


@mutant(CLUSTER)
def lost_task_runs_when_its_second_worker_is_lost(patch: pytest.MonkeyPatch) -> None:
    """Whoever was to end a lost task went away too, and the next worker runs the task."""
    expires = "expires = self.attributes.out.pop(id, None)"
    edit(patch, Queue, "_put_back", expires, f"{expires}; self.attributes.voided.pop(id, None)")


@mutant(MACHINES)
def lost_task_is_a_revoked_one_after_a_restart(patch: pytest.MonkeyPatch) -> None:
    """A checkpoint does not say why a message only needs an end."""
    edit(patch, message_attributes, "attributes_from", "state.endings or", "")
    patch.setattr(checkpoint, "attributes_from", message_attributes.attributes_from)


@mutant(CLUSTER)
def begun_message_sent_again_after_a_resync(patch: pytest.MonkeyPatch) -> None:
    """A client that comes back gets the message of a task that it runs already."""
    edit(patch, QueueMachine, "_attach", "holder.id >= 0", "holder.id != -1")


@mutant(CLUSTER)
def begun_message_keeps_its_place_in_the_window(patch: pytest.MonkeyPatch) -> None:
    """A worker with long tasks gets no others, though it has room."""
    taken = "self._take_from(consumer, id)"
    edit(patch, Queue, "begin", taken, "consumer.held.pop(id)")


@mutant(CLUSTER)
def end_of_a_task_is_not_told(patch: pytest.MonkeyPatch) -> None:
    """A worker does not say that a task has ended, and its message stays for ever."""
    patch.setattr(Consuming, "end", lambda self, delivery, outcome=0: None)


@mutant(CLUSTER)
def end_of_a_task_is_refused(patch: pytest.MonkeyPatch) -> None:
    """The broker takes the end of a task for another beginning."""
    edit(patch, QueueMachine, "_settle", "command.outcome == _BEGUN", "command.outcome > 3")


@mutant(MACHINES)
def task_ended_by_anybody(patch: pytest.MonkeyPatch) -> None:
    """A session begins a task whose message another session holds by now, and may end it."""
    another = "consumer.session != worker.session"
    edit(patch, Queue, "begin", another, "False")


@mutant(RULES)
def undeliverable_task_gets_no_end(patch: pytest.MonkeyPatch) -> None:
    """A task that came back too often is dead at once: who waits for it waits for ever."""
    edit(patch, Queue, "_put_back", "self.ends_tasks and not self.ending_of(id)", "False")


@mutant(RULES)
def undeliverable_task_runs_again(patch: pytest.MonkeyPatch) -> None:
    """A task that came back too often goes to the next worker without a mark."""
    mark = "self.made_attributes().voided[id] = _UNDELIVERABLE"
    edit(patch, Queue, "_put_back", mark, "pass")


@mutant(RULES)
def undeliverable_task_is_no_dead_letter(patch: pytest.MonkeyPatch) -> None:
    """A worker has ended a task that came back too often, and nobody can look at the message."""
    is_dead = "ending == _UNDELIVERABLE"
    edit(patch, Queue, "settle", is_dead, "False")


@mutant(MACHINES)
def lost_task_dies_of_the_delivery_limit(patch: pytest.MonkeyPatch) -> None:
    """Two workers were lost, and the message of the task is gone before anybody has ended it."""
    edit(patch, Queue, "_put_back", "self.ending_of(id) != _LOST", "True")


@mutant(TASK_ENDS)
def worker_does_not_say_what_it_runs(patch: pytest.MonkeyPatch) -> None:
    """A worker acknowledges a task that begins, and the broker forgets it."""
    patch.setattr(Message, "begin", lambda self: None)


@mutant(TASK_ENDS)
def worker_does_not_say_what_has_ended(patch: pytest.MonkeyPatch) -> None:
    """The broker takes tasks that have ended for lost ones when their worker stops."""
    patch.setattr(Message, "end", lambda self, outcome=0: None)


@mutant(TASK_ENDS)
def lost_task_is_acknowledged_without_a_result(patch: pytest.MonkeyPatch) -> None:
    """A worker gets a lost task to end it, and tells only the broker."""
    patch.setattr(finalizer, "_store", lambda job, rule: None)


@mutant(TASK_ENDS)
def lost_task_counts_as_revoked(patch: pytest.MonkeyPatch) -> None:
    """Callers hear that somebody revoked a task, though its worker was lost."""
    patch.setattr(consumer, "reason_for", lambda ending: finalizer.Reason.REVOKED)


# --- tasks that never run -----------------------------------------------------------------


@mutant(RULES)
def expired_task_gets_no_end(patch: pytest.MonkeyPatch) -> None:
    """A task expires or is dropped, and nobody hears of it."""
    edit(patch, Queue, "_dead_letter", "reason in ENDINGS and self.ends.is_on", "False")


@mutant(UNENDED)
def purge_gives_scheduled_tasks_no_end(patch: pytest.MonkeyPatch) -> None:
    """Only the ready tasks of a purged queue get an end."""
    edit(patch, Queue, "note_waiting", "(*self.by_priority, *later)", "self.by_priority")


@mutant(RULES)
def removed_task_goes_to_any_consumer(patch: pytest.MonkeyPatch) -> None:
    """A consumer that cannot end tasks gets a removed one, and runs it."""
    able = "any(map((consumer.arguments or {}).get, abilities))"
    edit(patch, end_delivery, "_with_room", able, "True")


@mutant(RULES)
def end_is_lost_with_its_worker(patch: pytest.MonkeyPatch) -> None:
    """A worker returns a removed task or goes away with it, and no other one gets it."""
    returned = "outcome == Outcome.REQUEUE"
    edit_everywhere(patch, "settle_removed", returned, "False", end_delivery, queue)


@mutant(RULES)
def merged_call_is_never_woken(patch: pytest.MonkeyPatch) -> None:
    """Its first call has ended, and it goes on waiting."""
    patch.setattr(EndSorting, "_wake", lambda *_: None)


@mutant(UNENDED)
def repeated_publish_is_a_merged_call(patch: pytest.MonkeyPatch) -> None:
    """A task is merged into itself, and its callbacks run twice."""
    edit(patch, SeenIds, "merge", "first.task_id == task_id", "False")


@mutant(UNENDED)
def task_that_runs_elsewhere_is_revoked(patch: pytest.MonkeyPatch) -> None:
    """A dead letter goes to a queue with workers, and its caller hears that it will not run."""
    patch.setattr(EndSorting, "_goes_on", lambda *_, **__: False)


@mutant(UNENDED)
def task_with_callbacks_is_only_counted(patch: pytest.MonkeyPatch) -> None:
    """Nobody wants its result, but its chain waits for its end."""
    edit(patch, end_sorting, "_may_be_awaited", "task.body.endswith(_NO_CALLBACKS)", "True")


@mutant(UNENDED)
def ends_are_lost_in_a_checkpoint(patch: pytest.MonkeyPatch) -> None:
    """After a restart, no worker gets the tasks that were purged before."""
    edit_everywhere(patch, "ends_state", "_packed(each.waiting)", "[]", unended, state)


@mutant(UNENDED)
def body_of_a_removed_task_is_swept_away(patch: pytest.MonkeyPatch) -> None:
    """The log does not keep the messages that wait for a worker."""
    patch.setattr(Unended, "between", lambda *_: None)


@mutant(TASK_ENDS)
def removed_task_is_acknowledged_without_a_result(patch: pytest.MonkeyPatch) -> None:
    """A worker gets a purged task to end it, and tells only the broker."""
    store = "_store(job, rule)"
    edit(patch, finalizer.Finalizer, "_attempt", store, f"message.ending < REMOVED and {store}")


# --- counting -----------------------------------------------------------------------------


@mutant(RULES)
def removed_task_is_counted_by_its_worker_too(patch: pytest.MonkeyPatch) -> None:
    """The broker has made its record, and takes that of the worker as well."""
    edit(patch, QueueMachine, "_note_ends", "queue.ending_of(id) < REMOVED", "True")


@mutant(UNENDED)
def removed_task_is_counted_by_each_leader(patch: pytest.MonkeyPatch) -> None:
    """Two leaders have sorted the same message, and both records count."""
    edit(patch, Unended, "sort", "return False", "return True")


@mutant(RULES)
def end_is_counted_twice_in_the_numbers(patch: pytest.MonkeyPatch) -> None:
    """The numbers say more than the history."""
    count = "counts.count(end, now_ms)"
    edit(patch, ShardNumbers, "count", count, f"{count}; {count}")


@mutant(COUNTS)
def block_is_lost_in_a_checkpoint(patch: pytest.MonkeyPatch) -> None:
    """After a restart, the history lacks its oldest block."""
    edit(patch, ShardHistory, "state", "packed_numbers([column])", "packed_numbers([column[1:]])")
