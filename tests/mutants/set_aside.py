"""Mutants of paused and declined tasks."""

import pytest

from broker.services.queues.set_aside import release
from broker.services.queues.set_aside.leader import PausedTaskFilter
from broker.services.queues.set_aside.waits import SetAsideTasks
from tests.mutants.edit import edit
from tests.mutants.judges import SET_ASIDE, SET_ASIDE_TESTS
from tests.mutants.mutant import mutant


@mutant(SET_ASIDE)
def leader_sends_paused_task(patch: pytest.MonkeyPatch) -> None:
    """The leader treats every delivery as one from before the pause."""
    edit(patch, PausedTaskFilter, "intercept", "delivery.token < ", "0 < ")


@mutant(SET_ASIDE)
def resumed_tasks_are_never_released(patch: pytest.MonkeyPatch) -> None:
    """A gradual resume leaves the backlog set aside."""
    edit(patch, SetAsideTasks, "_classify", "elif pause.rate is not None", "elif False")


@mutant(SET_ASIDE_TESTS)
def task_returns_to_version_that_declined_it(patch: pytest.MonkeyPatch) -> None:
    """A released message goes to the first free consumer."""
    edit(patch, release, "choose_consumer", "version_of(consumer) not in wait.declined_by", "True")


@mutant(SET_ASIDE_TESTS)
def task_fails_although_another_version_is_connected(patch: pytest.MonkeyPatch) -> None:
    """One declining version is enough for a message to get its last delivery."""
    old, new = "self.versions.issubset(wait.declined_by)", "True"
    edit(patch, SetAsideTasks, "is_orphaned", old, new)


@mutant(SET_ASIDE_TESTS)
def withheld_delivery_is_resent_after_resume(patch: pytest.MonkeyPatch) -> None:
    """A worker receives a delivery that the queue is about to take back, so the task runs twice."""
    edit(patch, PausedTaskFilter, "intercept", "_key(shard, delivery) in self.withheld", "False")
