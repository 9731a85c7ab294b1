"""Mutants of resumable tasks, most of which skip work without an error."""

import pytest

from broker.tasks.repair import erase
from kombu_transport.app import resumable
from kombu_transport.app.resumable import _Methods
from kombu_transport.app.resumable_run import MemoryStore, Run
from kombu_transport.runtime.sqlalchemy_transactions import Watcher
from kombu_transport.worker.deploys import time_budget
from tests.mutants.edit import edit
from tests.mutants.judges import CHECKPOINT_ERASURE, RESUMABLE_TESTS
from tests.mutants.mutant import mutant


@mutant(RESUMABLE_TESTS)
def checkpoint_precedes_implicit_commit(patch: pytest.MonkeyPatch) -> None:
    """A checkpoint is stored although its step has written in an uncommitted transaction."""
    edit(patch, Watcher, "_on_statement", "_may_write(connection, statement)", "False")


@mutant(RESUMABLE_TESTS)
def checkpoint_ignores_pending_objects(patch: pytest.MonkeyPatch) -> None:
    """A checkpoint is stored although the session has not flushed its step."""
    edit(patch, Watcher, "open_transactions", "_has_changes(owner)", "False")


@mutant(RESUMABLE_TESTS)
def checkpoint_survives_rollback(patch: pytest.MonkeyPatch) -> None:
    """The next commit stores the checkpoint of a transaction that was rolled back."""
    edit(patch, Watcher, "_prune", "transaction.is_active", "True")


@mutant(RESUMABLE_TESTS)
def wrapped_interruption_fails_task(patch: pytest.MonkeyPatch) -> None:
    """An interruption inside an exception group escapes as an error."""
    edit(patch, Run, "call", "type(error).__name__ in _EXITS", "not isinstance(error, _Stop)")


@mutant(RESUMABLE_TESTS)
def interrupted_task_also_retries(patch: pytest.MonkeyPatch) -> None:
    """A base class that catches the interruption sends a retry, so the task exists twice."""
    edit(patch, Run, "retry", "self.stop_if_interrupted()", "pass")


@mutant(RESUMABLE_TESTS)
def fresh_start_keeps_position(patch: pytest.MonkeyPatch) -> None:
    """An eager retry applies the old position despite `start_over`."""
    edit(patch, MemoryStore, "pass_to_retry", "if start_over:", "if False:")


@mutant(RESUMABLE_TESTS)
def new_arguments_keep_position(patch: pytest.MonkeyPatch) -> None:
    """A retry silently applies the old position to other arguments."""
    edit(patch, _Methods, "_signature_from_request", "if is_decided or", "if True or")


@mutant(RESUMABLE_TESTS)
def nested_integer_key_is_accepted(patch: pytest.MonkeyPatch) -> None:
    """Only the keys of the outermost dictionary are checked."""
    edit(patch, resumable, "_has_converted_key", "pending.extend(each.values())", "pass")


@mutant(RESUMABLE_TESTS)
def task_yields_before_its_own_limit(patch: pytest.MonkeyPatch) -> None:
    """A task's limit that equals the application's is restarted by each new run."""
    edit(patch, time_budget, "_has_explicit_limit", "getattr(task, _EXPLICIT)", "False")


@mutant(CHECKPOINT_ERASURE)
def erasure_deletes_checkpoint_of_running_task(patch: pytest.MonkeyPatch) -> None:
    """A repeated erasure reports success, and the next checkpoint restores the data."""
    edit(patch, erase._Erasure, "_delete_results", "key not in kept", "True")
