"""Mutants of unique tasks and debouncing."""

import pytest

from broker.services.queues import state
from broker.services.queues.unique import calls
from broker.services.queues.unique.calls import UniqueCalls
from broker.services.queues.unique.unique_queue import UniqueQueue
from tests.mutants.edit import edit, edit_everywhere
from tests.mutants.judges import UNIQUE, UNIQUE_TESTS
from tests.mutants.mutant import mutant


@mutant(UNIQUE)
def copy_is_not_held(patch: pytest.MonkeyPatch) -> None:
    """A copy is delivered while another task with its unique ID is in flight."""
    edit(patch, UniqueQueue, "_held_if_running", "hash in self.calls.running", "False")


@mutant(UNIQUE)
def requeued_call_replaces_newer_call(patch: pytest.MonkeyPatch) -> None:
    """A requeued message joins as the newest call, so the last update is lost."""
    edit(patch, UniqueCalls, "join", "if is_newest:", "if True:")


@mutant(UNIQUE)
def held_copy_is_never_released(patch: pytest.MonkeyPatch) -> None:
    """A held copy keeps waiting after the run in flight has finished."""
    edit(patch, UniqueQueue, "_release_copy_behind", ".due_ms == HELD_MS", ".due_ms == 0")


@mutant(UNIQUE_TESTS)
def debounce_deadline_is_lost_in_checkpoint(patch: pytest.MonkeyPatch) -> None:
    """A restored replica computes another due time for a debounced copy."""
    old, new = "dict(state.other_task_ids))", "dict(state.other_task_ids)); deadlines.clear()"
    edit_everywhere(patch, "restore_unique_calls", old, new, calls, state)


@mutant(UNIQUE_TESTS)
def debounce_ignores_at_latest(patch: pytest.MonkeyPatch) -> None:
    """Steady calls postpone a debounced task indefinitely."""
    edit(patch, UniqueQueue, "_combine", "is None else latest", "is None else new_due")


@mutant(UNIQUE_TESTS)
def purge_forgets_joined_calls(patch: pytest.MonkeyPatch) -> None:
    """A purge finalizes only the oldest call of each copy."""
    edit(patch, UniqueQueue, "schedule_finalization_of_waiting", "sorted(self.calls.joined)", "[]")
