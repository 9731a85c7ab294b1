"""The Celery request class that turns Celery's callbacks into events of `run_states`.

When the pool accepts a task that is acknowledged early, the broker starts tracking which worker
runs it. When the run finishes, its outcome is sent to the broker and added to the task history.

If the worker is lost in between, another worker finalizes the task. A late-acknowledged task is
redelivered instead. In every pool, Celery calls request methods in the worker's main process.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any, Final

from billiard.einfo import ExceptionInfo
from billiard.exceptions import Terminated, WorkerLostError
from celery import states
from celery._state import get_current_worker_task
from celery.exceptions import (
    Ignore,
    Reject,
    Retry,
    TaskRevokedError,
    TimeLimitExceeded,
    WorkerTerminate,
)
from celery.worker import state as worker_state
from celery.worker.request import Request

from broker.errors import RaftMQError
from broker.wire.task_ends import CRASH_ERROR, INTERRUPTION_ERROR, EndState
from kombu_transport.errors import BrokerUnavailable, ResultsUnavailable, is_permanent
from kombu_transport.publishing.argument_policy import redact_headers
from kombu_transport.runtime.run_states import Event, Phase, Settlement
from kombu_transport.runtime.shutdown import is_shutting_down
from kombu_transport.runtime.thread_state import renewed_connections
from kombu_transport.worker.checkpoints import (
    Cause,
    Interrupted,
    discard_checkpoint,
    is_resumable,
)
from kombu_transport.worker.dead_letters import (
    has_failed_permanently,
    keep,
    keeps_failed,
    requeues_on_timeout,
    retries_on_worker_lost,
)
from kombu_transport.worker.declining import check_arguments
from kombu_transport.worker.evidence import (
    can_read_result,
    count_in_chord,
    earlier_claim,
    has_claimed,
    is_decided,
    is_result_of,
    own_result,
)
from kombu_transport.worker.fences import fence_run
from kombu_transport.worker.finalization import exception_info, task_context
from kombu_transport.worker.finalizer import Reason
from kombu_transport.worker.hold import Hold
from kombu_transport.worker.lifecycle import Lifecycle
from kombu_transport.worker.outcome_claims import AlreadyDecided, is_contestable, release
from kombu_transport.worker.pending_results import (
    SLOT_PROPERTY,
    WriteOutcome,
    is_stored,
    reserve_slot,
    when_done,
)
from kombu_transport.worker.records import (
    is_expected,
    outcome_of_result,
    record_failure,
    record_run,
    unwrap_error,
)
from kombu_transport.worker.retry_state import store_retry
from kombu_transport.worker.revocations import adopt_revocation, is_revoked
from kombu_transport.worker.settlement import report
from kombu_transport.worker.trial_runs import FailedTrial, record_failed_trial
from kombu_transport.worker.workflows import (
    ChordBlocked,
    can_count_again,
    counts_parts_once,
    without_waiting_for_chords,
)

logger = logging.getLogger(__name__)

_REVOCATIONS: Final = {"expired": Reason.EXPIRED, "terminated": Reason.TERMINATED}
"""Finalization reasons, keyed by the string that Celery passes to `_announce_revoked`."""
_returned: Final[deque[tuple[str, object]]] = deque(maxlen=10_000)
"""Task ID and run ID of the overdue unique tasks that were last returned to their queues."""


class TrackedRequest(Request):
    """A request that tracks its run. It is inserted between `Request` and any custom subclass.

    For messages from other brokers, it behaves like Celery's `Request` except for `keep_failed`.
    """

    lifecycle: Lifecycle | None = None
    is_readable = True  #: false if the worker cannot decode the arguments and callbacks
    _result_slot: int | None = None  #: see `pending_results`
    _checkpoint_ms = 0  #: a resumed task has been waiting only since its last checkpoint
    expires: Any
    acknowledged: bool
    _already_revoked: bool
    _error: BaseException | None = None  #: what ended the run
    _is_outcome_open = False  #: it timed out, but its redelivery decides the outcome
    signum: Any = None  #: the signal that terminated the run

    def __init__(self, message: Any, *args: Any, **kwargs: Any) -> None:
        self.lifecycle = getattr(message, "lifecycle", None)
        super().__init__(message, *args, **kwargs)
        if self.lifecycle is not None:
            if message.may_decline:
                check_arguments(self)
            if is_resumable(self.task):
                self.lifecycle.unstarted = [*filter(_is_unstarted, self.lifecycle.unstarted), self]
            shown = self.request_dict
            if redact_headers(self.task.app, self.task, shown, self.args, self.kwargs):
                self._argsrepr, self._kwargsrepr = shown.get("argsrepr"), shown.get("kwargsrepr")
        if self._is_overdue_unique_task() and (self.id, message.run_id) in _returned:
            # The queue delivered it again, so it runs for an older call that has not expired. A
            # first delivery proves nothing: it may have waited in the prefetch buffer, and an idle
            # consumer receives even a message with no time to live left.
            self.expires = self.request_dict["expires"] = None
            self._context.update(expires=None)

    @property
    def _is_tracked(self) -> bool:
        return self.lifecycle is not None and self.message.run_state.phase is not Phase.UNTRACKED

    @property
    def store_errors(self) -> Any:
        return not self._is_outcome_open and super().store_errors

    # --- expiry of unique tasks -----------------------------------------------------------

    def _is_overdue_unique_task(self) -> bool:
        return (
            self.expires is not None
            and self.lifecycle is not None
            and self.message.delivery.message.is_unique
            and "expiration" in self.message.properties  # otherwise the queue has no expiry
            and datetime.now(self.expires.tzinfo) > self.expires
        )

    def revoked(self, *args: Any, **kwargs: Any) -> Any:
        """Apply the broker's revocations, and return an expired unique task to its queue.

        The queue has the expiry of all of a unique task's calls.
        """
        adopt_revocation(self.id)
        if self._already_revoked or not self._is_overdue_unique_task():
            return super().revoked(*args, **kwargs)
        _returned.append((self.id, self.message.run_id))
        worker_state.task_ready(self)
        report(self.message, Event.WITHDRAW)
        self._already_revoked = True
        return True

    # --- start of a run -------------------------------------------------------------------

    def on_accepted(self, *args: Any, **kwargs: Any) -> None:
        if self.lifecycle is None or self._start(self.lifecycle):
            super().on_accepted(*args, **kwargs)

    def _start(self, lifecycle: Lifecycle) -> bool:
        """Report that the pool has accepted the task, and return whether it will run."""
        message, is_early = self.message, not self.task.acks_late
        if not lifecycle.runs_in_process:
            report(message, Event.START_ACKNOWLEDGED if is_early else Event.START)
            return True
        # These pools wait for a free slot after Celery has checked for a revocation.
        if is_revoked(self.id) and message.run_state.phase is Phase.DISPATCHED:
            logger.info("Discarding revoked task: %s[%s]", self.name, self.id)
            self._announce_revoked("revoked", False, None, False)
        if not report(message, Event.START_ACKNOWLEDGED if is_early else Event.START):
            return not message.run_state.is_taken_over
        if is_early and not _is_acknowledgment_sent(message):
            worker_state.task_ready(self)
            report(message, Event.RELEASE)
            logger.info("Task %s[%s] was requeued after a connection loss", self.name, self.id)
            # Raising an exception is the only way to stop the pool from running the task.
            raise TaskRevokedError(self.id)
        return True

    # --- end of a run ---------------------------------------------------------------------

    def on_pool_result(self, result: Any, **kwargs: Any) -> None:
        """Handle the pool's result. This replaces `on_success` as the pool's callback.

        Overriding `on_success` would not work, because Celery generates a subclass for each task
        whose `on_success` does not call `super()`.
        """
        if result is None:  # `_run_in_process` skipped it
            return
        if isinstance(result, ExceptionInfo):  # an exception escaped from Celery's tracer
            self._on_pool_error(self.on_failure, result)
            return
        failed, _, runtime = result
        if failed is False and runtime is None:  # gevent or eventlet killed the greenlet
            if self.message.run_state.phase is Phase.RUNNING:
                error = WorkerLostError("The task's greenlet was killed.")
                self._on_pool_error(self.on_failure, exception_info(error))
            return
        # For a failure, Celery goes on to call `on_failure`.
        if failed or not report(self.message, Event.RETURN):
            self.on_success(result, **kwargs)
            self._end_if_bypassed()
            return
        record_run(self, EndState.SUCCESS, ran_s=runtime)
        discard_checkpoint(self)
        self.release_claim()
        try:
            self.on_success(result, **kwargs)
        finally:
            self._finish(EndState.SUCCESS)

    def _on_pool_error(self, callback: Any, exc_info: Any, *args: Any, **kwargs: Any) -> None:
        callback(exc_info, *args, **kwargs)
        if not isinstance(unwrap_error(exc_info), TimeLimitExceeded):  # `on_timeout` follows
            self._end_if_bypassed()

    def _on_pool_timeout(self, callback: Any, soft: bool, *args: Any, **kwargs: Any) -> None:
        callback(soft, *args, **kwargs)
        if not (soft or worker_state.should_terminate):
            self._end_if_bypassed()

    def _end_if_bypassed(self) -> None:
        """Carry out the settlement that a custom class has requested without calling `super()`."""
        state = self.message.run_state
        if state.is_active and state.settlement is not None and report(self.message, Event.RETURN):
            report(self.message, Event.HANDLED)

    def _finalize_if_decided(self) -> None:
        """Keep a redelivered task from running if an earlier run has claimed its outcome."""
        with suppress(RaftMQError, BrokerUnavailable):  # the run's own claim would still lose
            if is_decided(self):
                worker_state.task_ready(self)
                self._finalize(Reason.DECIDED)

    def release_claim(self, *, has_outcome: bool = True) -> None:
        """Have the claim of this run's outcome released once no finalizer can need it."""
        links = self._payload[2]
        has_links = isinstance(links, dict) and any(links.values())  # cheaper than `_context`
        if has_links and is_contestable(self.task, self._context):
            release(self.message, self._context, has_outcome=has_outcome)

    def _hand_over_if_claimed(self, error: BaseException) -> bool:
        """Pass a killed run to the finalizer if it already has an outcome. Return whether so."""
        if self._is_requeued_after(error):  # its redelivery checks the claim
            return False
        is_final = has_failed_permanently(self.task, self.message, error)
        try:
            winner = earlier_claim(self, error if is_final else None)
            if winner is None and not self._is_succeeded_django_part():
                return False
            if winner and winner.needs_run and isinstance(error, WorkerLostError) and not is_final:
                return False  # its retry provides the value
        except (RaftMQError, BrokerUnavailable) as problem:
            logger.warning("Cannot check the outcome of task %s yet: %s", self.id, problem)
        worker_state.task_ready(self)
        self._finalize(Reason.RESULT_LOST, error)
        return True

    def _is_succeeded_django_part(self) -> bool:
        """Celery would replace such a part's result with a failure, even after sending the body."""
        backend = self.task.backend
        if not self._context.chord or counts_parts_once(backend) or not can_count_again(backend):
            return False
        return bool((self._read_final_result() or {}).get("status") == states.SUCCESS)

    def _is_requeued_after(self, error: BaseException) -> bool:
        if isinstance(error, WorkerLostError):
            if retries_on_worker_lost(self.task):  # a retry is a new message, without the claim
                return False
            return bool(self.task.acks_late and self.task.reject_on_worker_lost)
        return isinstance(error, TimeLimitExceeded) and requeues_on_timeout(self.task)

    def on_failure(
        self,
        exc_info: Any,
        send_failed_event: Any = True,
        return_ok: Any = False,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        """Handle a failed run.

        `return_ok` is true if the task itself raised and Celery's tracer has stored the failure.
        """
        error = unwrap_error(exc_info)
        if isinstance(error, SystemExit | KeyboardInterrupt):
            exc_info = exception_info(error := self._as_lost_process(error))
        handle = partial(
            super().on_failure, exc_info, send_failed_event, return_ok, *args, **kwargs
        )
        if not self._is_tracked:
            self._keep_if_failed(exc_info, error)
            return handle()
        if self._report_end(error, has_returned=return_ok):
            self._fail(exc_info, error, handle, return_ok)
        return None

    def _as_lost_process(self, raised: BaseException) -> Any:
        """Return the error for an exit of the process, which billiard 4.3 reports as a result."""
        if self._already_cancelled or self._already_revoked:
            return Terminated(self.signum)
        code = getattr(raised, "code", None)  # a message could contain the task's arguments
        status = f"exitcode {code}" if isinstance(code, int) else type(raised).__name__
        return WorkerLostError(f"Worker exited prematurely: {status}.")

    def _report_end(self, error: BaseException, *, has_returned: bool) -> bool:
        """Report that a run has failed, and return whether Celery decides what follows."""
        message = self.message
        is_stopped = message.run_state.phase is Phase.STOPPING and not has_returned
        if is_stopped or isinstance(error, Terminated):
            self._announce_revoked("terminated", True, self.signum or str(error), False)
            return False
        if isinstance(error, Interrupted) and error.args[0] is Cause.REVOKED:
            self._announce_revoked("revoked", False, None, False)
            return False
        if has_returned:
            return report(message, Event.RETURN)
        fence_run(self._context)
        is_killed = isinstance(error, WorkerLostError | TimeLimitExceeded)
        return report(message, Event.KILLED) and not (
            is_killed and self._hand_over_if_claimed(error)
        )

    def _keep_if_failed(self, exc_info: Any, error: BaseException) -> None:
        if (
            keeps_failed(self.app)
            and has_failed_permanently(self.task, self.message, error)
            and not is_expected(self.task, exc_info)
        ):
            keep(self.app, self.message)

    def _fail(
        self, exc_info: Any, error: BaseException, handle: Callable[[], object], return_ok: bool
    ) -> None:
        assert self.lifecycle is not None
        self._keep_if_failed(exc_info, error)
        if isinstance(error, FailedTrial):
            record_failed_trial(self.message)
            return self._give_back(Event.RELEASE)
        if isinstance(error, Interrupted):
            return self._interrupt(*error.args)
        if isinstance(error, Hold):
            return self._hold(error.seconds)
        if isinstance(error, AlreadyDecided):
            worker_state.task_ready(self)
            return self._finalize(Reason.DECIDED)
        if return_ok or has_failed_permanently(self.task, self.message, error):
            self.release_claim(
                has_outcome=not isinstance(error, Retry | Ignore) or has_claimed(self)
            )
        if isinstance(error, Reject) and not (error.requeue and self.task.acks_late):
            worker_state.task_ready(self)
            return self._finalize(Reason.REJECTED, error, self._drop)
        state, self._error = record_failure(self, exc_info), error
        if isinstance(error, MemoryError) and self.lifecycle.runs_in_process and return_ok:
            self.acknowledge()  # Celery only re-raises the error, which most pools ignore
        try:
            if not return_ok:
                return self._fail_in_main_process(error, handle)
            handle()
            if exc_info.internal and state is EndState.FAILURE and can_read_result(self):
                self._finalize(Reason.TRACER_ERROR, error)
            return None
        finally:
            if isinstance(error, TimeLimitExceeded) and not return_ok:
                # The prefork pool calls `on_timeout` next, which stores the failure again. A custom
                # class may not pass that call on.
                self.lifecycle.consumer.call_soon(self._finish, state)
            else:
                self._finish(state)

    def on_timeout(self, soft: bool, timeout: float, *args: Any, **kwargs: Any) -> None:
        handle = partial(super().on_timeout, soft, timeout, *args, **kwargs)
        if soft or not self._is_tracked:
            handle()
            return
        if worker_state.should_terminate:
            # Celery only kills the task, and the next worker finalizes it.
            if not self.message.run_state.is_taken_over:
                handle()
            return
        error = TimeLimitExceeded(timeout)
        context = self._context
        may_have_claim, is_part = is_contestable(self.task, context), bool(context.chord)
        if self.message.run_state.phase is Phase.REPORTING:
            # The prefork pool also called `on_failure`, and a chord part must count only once.
            context.update(chord=None, chain=None)
        elif self._report_end(error, has_returned=False):
            self._error = error
            record_run(self, EndState.FAILURE, error=error)
            if requeues_on_timeout(self.task):
                self.reject(requeue=True)  # Celery 5.5 forgets to, and so does a failing backend
            elif keeps_failed(self.app):
                keep(self.app, self.message)
        else:
            return
        if requeues_on_timeout(self.task):  # the next run may succeed, or complete this one
            errbacks = None if may_have_claim else context.errbacks
            context.update(errbacks=errbacks, chord=None, chain=None)
            self._is_outcome_open = may_have_claim or is_part
        try:
            self._fail_in_main_process(error, handle)
        finally:
            self._finish(EndState.FAILURE)

    def _fail_in_main_process(self, error: BaseException, handle: Callable[[], object]) -> None:
        """Have Celery store a failure, falling back to the finalizer if the backend raises."""
        try:
            with task_context(self), without_waiting_for_chords():
                handle()
        except MemoryError:
            raise
        except ChordBlocked:
            self._finalize(Reason.CHORD_BLOCKED, error)
        except Exception:
            logger.exception("Cannot handle the failure of task %s[%s]", self.name, self.id)
            self._finalize(Reason.FAILURE_UNSTORED, error)

    def _interrupt(self, cause: Cause) -> None:
        logger.info("Task %s[%s] was interrupted: %s", self.name, self.id, cause.value)
        record_run(self, EndState.RETRY, error=cause.value, error_name=INTERRUPTION_ERROR)
        self._give_back(Event.INTERRUPT)

    def _hold(self, seconds: float) -> None:
        logger.info(
            "Task %s[%s] put its fairness key on hold for %g s", self.name, self.id, seconds
        )
        self._give_back(Event.HOLD, seconds)

    def _give_back(self, event: Event, *details: Any) -> None:
        """Requeue the message without counting the delivery."""
        if report(self.message, event, *details):
            worker_state.task_ready(self)
            self.send_event("task-rejected", requeue=True)

    def _finish(self, outcome: EndState) -> None:
        """Report that Celery's handlers have run, and wait for the run's unconfirmed writes."""
        message, slot, is_late = self.message, self._result_slot, self.task.acks_late
        if not is_late:
            if message.run_state.phase is not Phase.REPORTING:
                return
            assert self.lifecycle is not None
            if message.has_begun:
                self.lifecycle.recent_runs.append((message.run_id, outcome))
            else:  # the pool may have lost it before accepting it
                report(message, Event.ACK)
        is_removed = message.run_state.settlement in (None, Settlement.ACK)
        if is_stored(slot) or not is_removed or not (is_late or outcome is EndState.SUCCESS):
            report(message, Event.HANDLED)
        elif report(message, Event.WRITE_PENDING):
            when_done(slot, self._on_write, self._ask_for_result if is_late else None)

    # --- acknowledgments ------------------------------------------------------------------

    def acknowledge(self, *args: Any, **kwargs: Any) -> None:
        if self.lifecycle is not None and self.task.acks_late and not self.acknowledged:
            if self.message.run_state.phase is Phase.RECEIVED:
                self._record_from_result()
            elif not is_stored(self._result_slot):  # Celery's event loop need not be involved
                self.acknowledged = True
                report(self.message, Event.ACK)
        super().acknowledge(*args, **kwargs)

    def _record_from_result(self) -> None:
        """Add a run to the task history from its stored result, if the run bypassed the pool.

        Custom strategies, such as batching, run tasks outside the worker's pool.
        """
        if (meta := self._read_final_result()) is not None:
            error = "" if meta["status"] == states.SUCCESS else meta["result"]
            record_run(self, outcome_of_result(self.task, meta), error=error)

    def _read_final_result(self) -> dict[str, Any] | None:
        try:
            with renewed_connections(reuse=True):
                meta = own_result(self)
        except Exception:  # from the result backend; the message must still be settled
            logger.exception("Cannot read the result of task %s[%s]", self.name, self.id)
            return None
        return meta if meta is not None and meta["status"] in states.READY_STATES else None

    def reject(self, requeue: bool = False, *args: Any, **kwargs: Any) -> None:
        message, error = self.message, self._error
        # Celery passes the request on from its event loop, which may be too late.
        if self.lifecycle is not None and not self.acknowledged:
            if not requeue:
                if not message.delivery.end:
                    record_run(self, EndState.REJECTED)
                report(message, Event.DROP)
            elif isinstance(error, WorkerLostError):
                record_run(self, EndState.RETRY, error=error, error_name=CRASH_ERROR)
                report(message, Event.REQUEUE_CRASHED)
            else:
                if error is not None:
                    record_run(self, EndState.RETRY, error=error)
                report(message, Event.REQUEUE)
        super().reject(requeue, *args, **kwargs)

    def _drop(self) -> None:
        """Reject the message, so that it is routed to the dead-letter exchange."""
        if self.task.acks_late:
            report(self.message, Event.DROP)
            self.send_event("task-rejected", requeue=False)

    # --- asynchronous result writes -------------------------------------------------------

    def _reserve_result_slot(self) -> None:
        """Track the run's unconfirmed writes, which also permits them with late acknowledgment.

        That pays off only if the next task is already in the worker. A redelivery waits for its
        result, because it counts as a crash until it is settled.
        """
        message = self.message
        if not self.task.acks_late or (message._is_read_ahead and message.delivery.count == 1):
            self._result_slot = reserve_slot(self)
        message.properties[SLOT_PROPERTY] = self._result_slot

    def _ask_for_result(self) -> None:
        """Ask the cluster, because a process cannot report a confirm while a task holds the GIL."""
        # A stored result does not prove that the task was counted in its chord.
        if self.message.run_state.phase is Phase.AWAITING_RESULT and not self.chord:
            with suppress(ResultsUnavailable):
                if (own_result(self) or {}).get("status") == states.SUCCESS:
                    report(self.message, Event.WRITE_STORED)

    def _on_write(self, outcome: WriteOutcome) -> None:
        message = self.message
        if outcome is WriteOutcome.STORED:
            report(message, Event.WRITE_STORED)
        elif not self.task.acks_late:
            if not is_shutting_down():  # otherwise, the next worker finalizes it
                self._finalize(Reason.RESULT_LOST)
        elif outcome is WriteOutcome.REJECTED:
            self._finalize(Reason.RESULT_REJECTED)
        elif self._read_final_result() is not None:
            if self.chord:
                self._finalize(Reason.RESULT_LOST)  # counts it, and sends the body if that is due
            else:
                report(message, Event.WRITE_STORED)
        # A release is not counted, because another task may have crashed the process.
        elif report(message, Event.RELEASE):
            logger.warning("Task %s[%s] will run again: its result was lost", self.name, self.id)

    # --- termination and revocation -------------------------------------------------------

    def terminate(self, *args: Any, **kwargs: Any) -> None:
        if self.lifecycle is not None:
            report(self.message, Event.STOP)
        super().terminate(*args, **kwargs)

    def cancel(self, *args: Any, **kwargs: Any) -> None:
        if self.lifecycle is None:
            super().cancel(*args, **kwargs)
            return
        report(self.message, Event.CANCEL)
        try:
            super().cancel(*args, **kwargs)
        except NotImplementedError:
            if not _is_inside_task(self.id):
                raise
            # A cold shutdown interrupted the task in the solo pool. Propagating
            # `NotImplementedError` would mark the task as failed.
            raise WorkerTerminate from None

    def _announce_revoked(
        self, reason: str, terminated: bool, signum: Any, *args: Any, **kwargs: Any
    ) -> None:
        if not self._is_tracked:
            super()._announce_revoked(reason, terminated, signum, *args, **kwargs)
        elif not self.message.run_state.is_taken_over:
            worker_state.task_ready(self)
            self._already_revoked, self.signum = True, signum
            self._finalize(_REVOCATIONS.get(reason, Reason.REVOKED))

    def _finalize(self, reason: Reason, *args: Any) -> None:
        assert self.lifecycle is not None
        self.lifecycle.finalizer.finalize(self, reason, *args)

    # --- recovery from a pool process crash (Celery 5.7 and later) ------------------------

    def _success_was_stored(self, *args: Any, **kwargs: Any) -> Any:
        meta = super()._success_was_stored(*args, **kwargs)
        if not meta or self.lifecycle is None:
            return meta
        if not is_result_of(meta, self.message):
            return False
        record_run(self, EndState.SUCCESS)
        try:
            count_in_chord(self, meta)
        except ChordBlocked:
            raise
        except Exception as error:  # from the result backend; the task must not fail
            if not is_permanent(error):  # the finalizer retries this in the same way
                raise ChordBlocked(str(error)) from error
            logger.exception(
                "Cannot record the completion of task %s[%s] in its chord", self.name, self.id
            )
        return meta

    def _retry_worker_lost(
        self, exc: BaseException, exc_info: Any, *args: Any, **kwargs: Any
    ) -> Any:
        record_run(self, EndState.RETRY, error=exc)
        if self.store_errors:
            store_retry(self.task, self._context, exc, exc_info.traceback)
        if not (is_retried := super()._retry_worker_lost(exc, exc_info, *args, **kwargs)):
            record_run(self, EndState.LOST, error=exc)
        return is_retried


def _is_unstarted(request: TrackedRequest) -> bool:
    return bool(request.message.is_connected and request.message.run_state.is_waiting)


def release_unstarted(lifecycle: Lifecycle) -> None:
    """Requeue a stopping worker's prefetched resumable tasks, which Celery keeps until it exits."""
    for request in filter(_is_unstarted, lifecycle.unstarted):
        if lifecycle.runs_in_process or request.message.run_state.phase is Phase.RECEIVED:
            request._give_back(Event.WITHDRAW)


def _is_acknowledgment_sent(message: Any) -> bool:
    """Wait until an early acknowledgment has been sent, so that a crash cannot repeat the task.

    Returns False if the session has ended, in which case the message is requeued.
    """
    try:
        message.client.io_thread().wait_until_sent()
    except (RaftMQError, BrokerUnavailable):
        return False
    return True


def _is_inside_task(task_id: str) -> bool:
    task = get_current_worker_task()
    return task is not None and task.request.id == task_id
