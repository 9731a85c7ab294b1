"""Bugs of tasks that run only once: the broker knows who runs them, and each is to get an end."""

from __future__ import annotations

import pytest

from broker.client.queues.consuming import Consuming
from broker.queues import checkpoint, message_attributes
from broker.queues.machine import QueueMachine
from broker.queues.queue import Queue
from kombu_transport import task_ends
from kombu_transport.message import Message
from tests.mutants.edit import edit
from tests.mutants.judges import CLUSTER, MACHINES, RULES, TASK_ENDS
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
    patch.setattr(Consuming, "end", lambda self, delivery: None)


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
    patch.setattr(Message, "end", lambda self: None)


@mutant(TASK_ENDS)
def lost_task_is_acknowledged_without_a_result(patch: pytest.MonkeyPatch) -> None:
    """A worker gets a lost task to end it, and tells only the broker."""
    patch.setattr(task_ends, "_fail", lambda request: None)


@mutant(TASK_ENDS)
def lost_task_counts_as_revoked(patch: pytest.MonkeyPatch) -> None:
    """Callers hear that somebody revoked a task, though its worker was lost."""
    patch.setattr(task_ends, "_TEXTS", {})
