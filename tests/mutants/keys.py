"""Mutants of fair scheduling, concurrency limits and rate limits."""

import pytest

from broker.client.queues.consuming import ConsumerManager
from broker.services.queues import state
from broker.services.queues.fairness import checkpoint, scheduler
from broker.services.queues.fairness.commands import KeyCommands
from broker.services.queues.fairness.keyed_queue import KeyedQueue
from broker.services.queues.fairness.rate_slots import RateSlots
from broker.services.queues.fairness.scheduler import FairScheduler
from broker.services.queues.queue import Queue
from broker.services.queues.queue_base import QueueBase
from tests.mutants.edit import edit, edit_everywhere
from tests.mutants.judges import KEY_TESTS, KEYS
from tests.mutants.mutant import mutant


@mutant(KEYS)
def rate_counts_deliveries(patch: pytest.MonkeyPatch) -> None:
    """A start is counted at delivery, so a delayed task shares a window with later ones."""
    edit(
        patch,
        FairScheduler,
        "record_delivery",
        "self.reindex(key, now)",
        "self.start(id, now); self.reindex(key, now)",
    )


@mutant(KEYS)
def rate_begins_anew_with_each_window(patch: pytest.MonkeyPatch) -> None:
    """Rate windows are fixed instead of sliding, allowing twice the rate at a boundary."""
    end = "self.times[-left] + rate.window_ms"
    edit(patch, RateSlots, "free_at", end, f"({end}) // rate.window_ms * rate.window_ms")


@mutant(KEYS)
def rate_forgets_what_is_on_its_way(patch: pytest.MonkeyPatch) -> None:
    """Prefetched tasks do not count against the rate limit."""
    edit(patch, RateSlots, "free_at", "rate.starts - self.open", "rate.starts")


@mutant(KEYS)
def starts_are_lost_in_a_checkpoint(patch: pytest.MonkeyPatch) -> None:
    """A restarted node forgets recent starts and, as leader, allows a full window again."""
    edit_everywhere(
        patch,
        "restore_scheduler",
        "unpack_numbers(times)",
        "unpack_numbers(b'')",
        checkpoint,
        state,
    )


@mutant(KEYS)
def begun_task_does_not_count_as_running(patch: pytest.MonkeyPatch) -> None:
    """Early acknowledgement frees the concurrency slot of a task that is still running."""
    edit(patch, KeyedQueue, "start", "self.scheduler.start(", "self.scheduler.end(")
    patch.setattr(KeyedQueue, "check", lambda self: None)


@mutant(KEYS)
def one_more_runs_than_allowed(patch: pytest.MonkeyPatch) -> None:
    """A key's concurrency limit is off by one."""
    edit(patch, FairScheduler, "_key_free_at", "key.running >= most", "key.running > most")


@mutant(KEYS)
def lost_worker_keeps_its_places(patch: pytest.MonkeyPatch) -> None:
    """The tasks of a killed worker count as running forever."""
    patch.setattr(KeyedQueue, "reclaim_messages", Queue.reclaim_messages)


@mutant(KEYS)
def oldest_key_is_always_next(patch: pytest.MonkeyPatch) -> None:
    """Among keys with equal numbers of running tasks, the oldest key always wins."""
    edit(patch, scheduler, "_rank", "key.turn", "key.number")


@mutant(KEYS)
def hold_holds_nothing(patch: pytest.MonkeyPatch) -> None:
    """The task of a key that is put on hold is redelivered immediately."""
    edit(patch, KeyCommands, "_hold", "command.hold_ms", "0")


@mutant(KEYS)
def nobody_wakes_a_queue_at_its_rate(patch: pytest.MonkeyPatch) -> None:
    """No entry is proposed when a rate window ends, so the shard's time never advances."""
    patch.setattr(KeyedQueue, "next_rate_due", Queue.next_rate_due)


@mutant(KEYS)
def hold_of_a_begun_task_is_not_told(patch: pytest.MonkeyPatch) -> None:
    """An early-acknowledged task that puts its key on hold stays with its worker forever."""
    edit(patch, ConsumerManager, "hold", "not has_begun", "True")


@mutant(KEY_TESTS)
def weight_is_ignored(patch: pytest.MonkeyPatch) -> None:
    """All keys get an equal share of the workers regardless of their weights."""
    edit(patch, scheduler, "_rank", "key.settings.weight", "1")


@mutant(KEY_TESTS)
def flood_is_next_again_after_its_task(patch: pytest.MonkeyPatch) -> None:
    """A key that arrives while a task is running waits for another task of the busy key."""
    edit(patch, FairScheduler, "end", "running.key.turn = self._next_turn()", "pass")


@mutant(KEY_TESTS)
def released_message_loses_its_turn(patch: pytest.MonkeyPatch) -> None:
    """A released message loses its place, which can starve a key on a two-queue worker."""
    edit(patch, FairScheduler, "revert_delivery", "min(key.turn, running.turn)", "key.turn")


@mutant(KEY_TESTS)
def ending_waits_for_the_limits(patch: pytest.MonkeyPatch) -> None:
    """The chord of a revoked task stays open while the task's key is on hold."""
    edit(patch, KeyedQueue, "_key", "self.ending_of(id)", "False")
    patch.setattr(KeyedQueue, "check", lambda self: None)


@mutant(KEY_TESTS)
def late_start_counts_for_the_next_delivery(patch: pytest.MonkeyPatch) -> None:
    """A duplicate start report opens the rate window for a redelivery that has not started."""
    edit(patch, QueueBase, "holder_of", "== token", "> 0")


@mutant(KEY_TESTS)
def flood_pushes_out_the_others(patch: pytest.MonkeyPatch) -> None:
    """A full queue drops a quiet key's only message instead of one from the busiest key."""
    patch.setattr(KeyedQueue, "_first_to_drop", Queue._first_to_drop)
