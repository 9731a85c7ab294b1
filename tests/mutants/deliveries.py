"""Mutants of the worker: a delivery has one outcome, and is settled once, after that is durable."""

import pytest

from kombu_transport.runtime import run_states
from kombu_transport.runtime.run_states import TABLE, Effect, Event, Phase, Row
from kombu_transport.worker import settlement
from kombu_transport.worker.execution import request_hooks, runs
from kombu_transport.worker.finalizing.finalizer import Finalizer
from tests.mutants.edit import edit
from tests.mutants.judges import RUN_ORDERS
from tests.mutants.mutant import mutant


def set_row(patch: pytest.MonkeyPatch, phase: Phase, event: Event, row: Row | None) -> None:
    assert TABLE.get((phase, event)) != row
    patch.setattr(run_states, "TABLE", {**TABLE, (phase, event): row})
    bypass_cache(patch)


def bypass_cache(patch: pytest.MonkeyPatch) -> None:
    for module in (settlement, run_states):
        patch.setattr(module, "advance", run_states.advance.__wrapped__)


def edit_settle(patch: pytest.MonkeyPatch, old: str) -> None:
    edit(patch, settlement, "_settle", old, "pass")
    patch.setitem(settlement._EFFECTS, Effect.SETTLE, settlement._settle)


@mutant(RUN_ORDERS)
def failure_is_acknowledged_before_it_is_stored(patch: pytest.MonkeyPatch) -> None:
    """Celery's acknowledgment is sent while its handler is still storing the failure."""
    set_row(patch, Phase.REPORTING, Event.ACK, Row(Phase.FINISHED))


@mutant(RUN_ORDERS)
def unconfirmed_result_counts_as_durable(patch: pytest.MonkeyPatch) -> None:
    """A task is acknowledged while its result is still being written."""
    edit(patch, runs, "finish", "is_stored(slot) or", "True or")


@mutant(RUN_ORDERS)
def task_that_awaits_its_result_keeps_its_slot(patch: pytest.MonkeyPatch) -> None:
    """No task can start until the previous result is confirmed."""
    set_row(patch, Phase.REPORTING, Event.WRITE_PENDING, Row(Phase.AWAITING_RESULT))


@mutant(RUN_ORDERS)
def deferred_finalization_keeps_its_slot(patch: pytest.MonkeyPatch) -> None:
    """An outage of the result backend fills a worker's slots."""
    set_row(patch, Phase.FINALIZING, Event.DEFER, Row(None, (Effect.KEEP,)))


@mutant(RUN_ORDERS)
def revocation_replaces_an_outcome(patch: pytest.MonkeyPatch) -> None:
    """A task that has returned is finalized as revoked."""
    set_row(patch, Phase.AWAITING_RESULT, Event.REVOKE, Row(Phase.FINALIZING))


@mutant(RUN_ORDERS)
def finalizer_ignores_the_state(patch: pytest.MonkeyPatch) -> None:
    """The finalizer stores a state for a task that is already settled."""
    edit(patch, Finalizer, "finalize", "else Event.FINALIZE)", "else Event.FINALIZE) or True")


@mutant(RUN_ORDERS)
def running_task_is_withdrawn(patch: pytest.MonkeyPatch) -> None:
    """A stopping worker requeues a task that has just started."""
    set_row(patch, Phase.RUNNING, Event.WITHDRAW, TABLE[Phase.RECEIVED, Event.WITHDRAW])


@mutant(RUN_ORDERS)
def withdrawn_task_runs(patch: pytest.MonkeyPatch) -> None:
    """A task that was requeued or revoked while it waited for a thread runs anyway."""
    edit(
        patch, request_hooks, "_run_in_process", "request.message.run_state.is_taken_over", "False"
    )


@mutant(RUN_ORDERS)
def canceled_task_fails(patch: pytest.MonkeyPatch) -> None:
    """The kill of a canceled task is reported as its outcome."""
    set_row(patch, Phase.RUNNING, Event.CANCEL, Row(None, (Effect.UNCOUNT_RUN,)))


@mutant(RUN_ORDERS)
def canceled_run_counts_as_a_crash(patch: pytest.MonkeyPatch) -> None:
    """Each cold shutdown brings a healthy task closer to the crash limit."""
    set_row(patch, Phase.RUNNING, Event.CANCEL, Row(Phase.CANCELED))


@mutant(RUN_ORDERS)
def terminated_greenlet_counts_as_lost(patch: pytest.MonkeyPatch) -> None:
    """A terminated task fails, because the pool reports the kill before Celery announces it."""
    set_row(patch, Phase.RUNNING, Event.STOP, None)


@mutant(RUN_ORDERS)
def voluntary_requeue_counts_as_a_crash(patch: pytest.MonkeyPatch) -> None:
    """A task that requeues itself reaches the crash limit."""
    edit_settle(patch, "crashes.uncount_run(message)")


@mutant(RUN_ORDERS)
def crash_is_not_counted(patch: pytest.MonkeyPatch) -> None:
    """A poison task is requeued as if it had asked for that."""
    patch.setitem(run_states.REQUESTS, Event.REQUEUE_CRASHED, run_states.Settlement.REQUEUE)
    bypass_cache(patch)


@mutant(RUN_ORDERS)
def crash_counter_outlasts_its_message(patch: pytest.MonkeyPatch) -> None:
    """The counter of a finished task stays in the cluster."""
    edit_settle(patch, "crashes.forget(message)")


@mutant(RUN_ORDERS)
def success_with_a_lost_result_is_recorded(patch: pytest.MonkeyPatch) -> None:
    """The history shows a success for a run that must be repeated."""
    edit_settle(patch, "message.delivery.end = b''")


@mutant(RUN_ORDERS)
def lost_result_is_acknowledged(patch: pytest.MonkeyPatch) -> None:
    """A late-acknowledged task whose result was lost stays pending instead of running again."""
    edit(patch, runs, "_on_write", "_read_final_result(request) is not None", "True")


@mutant(RUN_ORDERS)
def rejected_result_is_written_again(patch: pytest.MonkeyPatch) -> None:
    """A task whose result the cluster rejects is requeued endlessly."""
    edit(patch, runs, "_on_write", "outcome is WriteOutcome.REJECTED", "False")


@mutant(RUN_ORDERS)
def unstored_failure_is_acknowledged(patch: pytest.MonkeyPatch) -> None:
    """A task stays pending if the result backend is down when it fails."""
    finalize = "finalize(request, FinalizeReason.UNSTORED, error)"
    edit(patch, runs, "fail_in_main_process", finalize, "pass")


@mutant(RUN_ORDERS)
def rejected_task_is_not_dead_lettered(patch: pytest.MonkeyPatch) -> None:
    """The finalizer acknowledges a message that the task has rejected."""
    edit(patch, Finalizer, "_settle", "plan.outcome.is_dropped", "False")
