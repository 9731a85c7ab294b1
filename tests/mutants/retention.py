"""Mutants of the rules by which failures outlive successes in the task history."""

import pytest

from broker.services.history.failed_ids import FailedIds
from broker.services.history.machine import TaskMachine
from broker.services.history.retention import SizeLimit
from tests.mutants.edit import edit
from tests.mutants.judges import RETENTION
from tests.mutants.mutant import mutant


@mutant(RETENTION)
def only_failures_are_retained(patch: pytest.MonkeyPatch) -> None:
    """A failure outlives the later success of its task."""
    edit(patch, FailedIds, "retained_offsets", "in FINAL_STATES", "in FAILED")


@mutant(RETENTION)
def blocks_are_checked_before_all_shards_respond(patch: pytest.MonkeyPatch) -> None:
    """A success is deleted because its task failed in another shard."""
    edit(patch, FailedIds, "_on_response", "if not self._waiting:", "if True:")


@mutant(RETENTION)
def trim_is_not_recorded(patch: pytest.MonkeyPatch) -> None:
    """The history claims to be complete after a trim."""
    edit(patch, TaskMachine, "_trim", "history.newest_ms_below(before)", "0")


@mutant(RETENTION)
def thinning_ignores_pending_erasures(patch: pytest.MonkeyPatch) -> None:
    """A thin block copies a run that is being erased."""
    edit(patch, TaskMachine, "_thin", "not self.erasures.pending", "True")


@mutant(RETENTION)
def size_limit_waits_forever(patch: pytest.MonkeyPatch) -> None:
    """The history grows without limit while a shard is unavailable."""
    edit(patch, SizeLimit, "enforce", "self._is_overdue(size, thinners)", "False")
