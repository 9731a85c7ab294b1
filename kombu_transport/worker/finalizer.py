"""The finalizer, which stores a final state for lost, removed, revoked and unknown tasks.

Finalizing a task has four steps:

1. Check whether the task already has an outcome (see `evidence`).
2. Store the final state.
3. Call errbacks and send signals. This happens once, and errors are only logged.
4. Acknowledge the message.

While the result backend is failing, the first two steps are retried in the background, without
occupying a prefetch slot. `Reason` defines the rule for each cause.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from enum import Enum
from functools import partial
from typing import Any, Final, NamedTuple

from billiard.exceptions import WorkerLostError
from celery import signals, states
from celery.exceptions import BackendStoreError, TaskRevokedError, TimeLimitExceeded

from broker.wire.queues import REMOVED, Ending, removal_reason
from broker.wire.queues import Reason as DeathReason
from broker.wire.task_ends import WORKER_LOST_TEXT, EndState
from kombu_transport.errors import is_access_refused, is_permanent
from kombu_transport.runtime.run_states import Event
from kombu_transport.worker import evidence, merged_calls
from kombu_transport.worker.checkpoints import discard_checkpoint
from kombu_transport.worker.dead_letters import keep, keeps_failed, publish_dead_letter
from kombu_transport.worker.delayed_calls import DelayedCalls
from kombu_transport.worker.fences import fence_run
from kombu_transport.worker.finalization import (
    Action,
    Finalization,
    Signal,
    exception_info,
    task_context,
)
from kombu_transport.worker.late_runs import is_interruption
from kombu_transport.worker.records import record_run
from kombu_transport.worker.settlement import report
from kombu_transport.worker.workflows import (
    ChordBlocked,
    has_many_followers,
    without_waiting_for_chords,
)

logger = logging.getLogger(__name__)

RETRY_DELAYS_S: Final = (0.1, 1.0, 5.0)
"""Retry delays in seconds. The last value is used for all further attempts."""
GIVE_UP_S: Final = 600
"""Seconds after which the worker stops trying to store the final state of a removed task.

At most 100 removed tasks per queue are in flight, so tasks whose state can never be stored would
block the rest.
"""
PASS_ON_S: Final = 5.0
KILL_S: Final = 1.0
"""Time for the pool to kill a process. It reports a hard time limit first."""


class DeadLetter(Enum):
    """Specifies when a task that the worker marks as failed is also kept in `celery.failed`."""

    NEVER = "never"
    WITH_KEEP_FAILED = "with keep_failed"
    ALWAYS = "always"


class Rule(NamedTuple):
    text: str  #: exception message; for a removed task, the broker's reason is used instead
    state: str  #: state to store for the task and the rest of its chain
    error: type[Exception]  #: exception class, unless the caller of `finalize` passes an error
    outcome: EndState | None  #: task history outcome; None if the request has recorded the run
    signal: Signal
    calls_errbacks: bool = True
    #: the value with which the broker marks the delivery of such a task
    ending: Ending | None = None
    check: Callable[[Finalization], Action] | None = None
    dead_letter: DeadLetter = DeadLetter.NEVER


_lost = partial(
    Rule, state=states.FAILURE, error=WorkerLostError, outcome=EndState.LOST, signal=Signal.FAILURE
)
_failed = partial(Rule, state=states.FAILURE, error=RuntimeError, outcome=EndState.REJECTED)
_unstored = partial(_failed, outcome=None, signal=Signal.FAILURE)
_revoked = partial(
    Rule,
    state=states.REVOKED,
    error=TaskRevokedError,
    outcome=EndState.REVOKED,
    signal=Signal.REVOKED,
    check=evidence.check_removed,
)


class Reason(Enum):
    """The reasons for finalizing a task. Each value is the `Rule` to apply."""

    value: Rule

    WORKER_LOST = _lost(
        WORKER_LOST_TEXT,
        ending=Ending.LOST,
        check=evidence.check_worker_lost,
        dead_letter=DeadLetter.WITH_KEEP_FAILED,
    )
    DELIVERY_LIMIT = _lost(  # the broker does the dead-lettering
        "The task was requeued more often than the queue's delivery limit allows.",
        ending=Ending.UNDELIVERABLE,
        check=evidence.check_lost_run,
    )
    CRASH_LIMIT = _lost(
        "The task crashed its process or worker, or called sys.exit(), as often as crash_limit "
        "allows.",
        check=evidence.check_lost_run,
        dead_letter=DeadLetter.ALWAYS,
    )
    RESULT_LOST = _lost(
        "The task has run, but its process died before the result was stored.",
        check=evidence.check_lost_run,
    )
    COMPLETED = _lost(
        "completed",
        state=states.SUCCESS,
        outcome=EndState.SUCCESS,
        signal=Signal.NONE,
        check=evidence.prepare_successors,
    )
    DECIDED = _lost("an earlier run has ended", check=evidence.check_decided_run)
    FAILED = _failed(
        "failed",
        outcome=EndState.FAILURE,
        signal=Signal.FAILURE,
        dead_letter=DeadLetter.WITH_KEEP_FAILED,
    )
    FAILED_AS_EXPECTED = _failed("failed", outcome=EndState.EXPECTED, signal=Signal.FAILURE)
    INCOMPLETE = _lost("its successors cannot be sent", calls_errbacks=False)
    # Celery already tried to store a state, in the main process or in its tracer.
    FAILURE_UNSTORED = _unstored("not stored", check=evidence.check_unstored_failure)
    TRACER_ERROR = _unstored("not stored", check=evidence.check_tracer_error)
    CHORD_BLOCKED = _unstored("not counted", check=evidence.check_claimed_chord)
    RESULT_REJECTED = _failed(
        "The task has run, but the cluster rejected its result: see the worker's log.",
        error=BackendStoreError,
        outcome=EndState.FAILURE,
        signal=Signal.FAILURE,
        check=evidence.check_sent_chain,
        dead_letter=DeadLetter.WITH_KEEP_FAILED,
    )
    COPY_REJECTED = _failed(
        "the first call's result cannot be passed on",
        signal=Signal.FAILURE,
        check=evidence.check_sent_chain,
    )
    REJECTED = _failed("rejected", signal=Signal.FAILURE, check=evidence.prepare_rejection)
    # Celery sends its own signals for these two when it discards the message.
    UNKNOWN = _failed("unknown", signal=Signal.NONE)
    UNREADABLE = _failed("unreadable", signal=Signal.NONE)
    EXPIRED = _revoked("expired", ending=Ending.EXPIRED)
    DROPPED = _revoked("dropped", ending=Ending.DROPPED)
    PURGED = _revoked("purged", ending=Ending.PURGED)
    DELETED = _revoked("deleted", ending=Ending.DELETED)
    QUEUE_DELETED = _revoked("deleted with its queue", ending=Ending.QUEUE_DELETED)
    MERGED = _revoked("merged", ending=Ending.MERGED, check=merged_calls.check_first_call)
    # As in Celery, revoking a task does not call its errbacks.
    REVOKED = _revoked("revoked", ending=Ending.REVOKED, calls_errbacks=False)
    REVOKED_IN_QUEUE = _revoked("revoked", ending=Ending.WITHDRAWN, calls_errbacks=False)
    TERMINATED = _revoked("terminated", calls_errbacks=False, check=None)


_BY_ENDING: Final = {reason.value.ending: reason for reason in Reason}


def reason_for(ending: int) -> Reason:
    """Return the reason that corresponds to the `Ending` with which the broker marked a task.

    Unknown values from newer nodes are treated as `DELETED`.
    """
    return _BY_ENDING.get(ending, Reason.DELETED)  # type: ignore[call-overload,no-any-return]


class Finalizer:
    """The task finalizer of one worker. Thread-safe."""

    def __init__(self) -> None:
        self._retries = DelayedCalls("raftmq-finalizer")
        self._releases = DelayedCalls("raftmq-releases")

    def finalize(
        self,
        request: Any,
        reason: Reason,
        error: BaseException | None = None,
        discard: Callable[[], object] | None = None,
        explanation: str = "",
    ) -> None:
        """Finalize a task and settle its message, now or in the background. Never raises.

        Does nothing if the task already has another outcome.

        Args:
            request: The task's request.
            reason: Why the task is being finalized.
            error: The exception to store instead of the reason's default.
            discard: Called to settle the message instead of acknowledging it.
            explanation: The text for the log and the task history, instead of the error's.
        """
        is_revocation = reason.value.state == states.REVOKED
        if report(request.message, Event.REVOKE if is_revocation else Event.FINALIZE):
            self._begin(request, reason, error, discard, explanation)

    def _begin(
        self,
        request: Any,
        reason: Reason,
        error: BaseException | None,
        discard: Callable[[], object] | None = None,
        explanation: str = "",
    ) -> None:
        rule, message = reason.value, request.message
        if rule.outcome is EndState.LOST or reason is Reason.TERMINATED:
            fence_run(request._context)
        if error is None:
            is_removed, detail = message.ending >= REMOVED, message.delivery.message.detail
            error = rule.error(removal_reason(message.ending, detail) if is_removed else rule.text)
        elif not isinstance(error, Exception):  # Celery cannot store a BaseException before 5.7
            error = WorkerLostError(repr(error))
        job = Finalization(request, rule.state, error, rule.calls_errbacks, rule.signal, discard)
        job.explanation = explanation
        deadline = time.monotonic() + GIVE_UP_S
        is_timed_out = reason is Reason.RESULT_LOST and isinstance(error, TimeLimitExceeded)
        if is_timed_out and message.is_connected:
            # Its process may hold locks, or still claim a chord.
            self._defer(KILL_S, job, reason, 0, deadline)
        # Defer the work if it could block: an unavailable backend can stall each call for many
        # seconds.
        elif self._retries or _has_many_dependents(request):
            self._defer(0, job, reason, 0, deadline)
        elif message.is_connected or not message.ending:
            try:
                self._attempt(job, reason, 0, deadline)
            except (SystemExit, KeyboardInterrupt):
                raise
            except BaseException:  # gevent enforces a time limit in the pool's callbacks too
                self._defer(0, job, reason, 0, deadline)
                raise

    def _defer(self, delay_s: float, job: Finalization, *arguments: Any) -> None:
        message = job.request.message

        def attempt_unless_redelivered() -> None:
            if message.is_connected or (message.acknowledged and not message.has_begun):
                self._attempt(job, *arguments)

        report(message, Event.DEFER)
        self._retries.add(delay_s, attempt_unless_redelivered)

    def _attempt(self, job: Finalization, reason: Reason, failures: int, deadline: float) -> None:
        request, message, rule = job.request, job.request.message, reason.value
        with task_context(request), without_waiting_for_chords():
            try:
                action = Action.STORE if rule.check is None else rule.check(job)
                if action is Action.COMPLETE:
                    reason, rule = Reason.COMPLETED, Reason.COMPLETED.value
                    action = evidence.prepare_successors(job)
                elif action is Action.FAIL:
                    is_expected = job.claimed is EndState.EXPECTED
                    reason = Reason.FAILED_AS_EXPECTED if is_expected else Reason.FAILED
                    action, rule = Action.STORE, reason.value
                if action is Action.STORE:
                    _store(job, rule)
            # Any result backend may raise. Unhandled, the error would crash every worker that
            # receives this message.
            except Exception as error:
                if reason is Reason.COMPLETED and not is_interruption(request.task.backend, error):
                    self._begin(request, Reason.INCOMPLETE, error)
                    return
                if _cannot_succeed(job, error):
                    self._begin(request, Reason.COPY_REJECTED, error)
                    return
                has_time = message.ending < REMOVED or time.monotonic() < deadline
                if has_time and not _is_hopeless(error):
                    is_claimed = isinstance(error, ChordBlocked) and error.__cause__ is None
                    log = logger.info if is_claimed else logger.exception
                    log("Cannot finalize task %s[%s] yet: %s", request.name, request.id, error)
                    delay = RETRY_DELAYS_S[min(failures, len(RETRY_DELAYS_S) - 1)]
                    self._defer(delay, job, reason, failures + 1, deadline)
                    return
                logger.exception("Giving up on finalizing task %s[%s]", request.name, request.id)
                action = Action.STORE
            if action is Action.STORE:
                _announce(job, reason)
        if reason in (Reason.EXPIRED, Reason.COMPLETED):
            discard_checkpoint(request)
        self._report(job, action)

    def _report(self, job: Finalization, action: Action) -> None:
        message = job.request.message
        if action is Action.PASS_ON:
            report(message, Event.DEFER)
            self._releases.add(PASS_ON_S, partial(report, message, Event.PASS_ON))
            return
        if action is Action.REQUEUE:
            report(message, Event.REQUEUE)
        elif action is not Action.NOTHING and job.discard is not None:
            with _logging_errors(job.request):
                job.discard()
        report(message, Event.FINALIZED)


def _is_hopeless(error: Exception) -> bool:
    """Return whether to finalize a task without the step that raised `error`.

    Rejected credentials concern this worker instead of the task, whose outcome must not be lost.
    """
    return is_permanent(error) and not is_access_refused(error)


def _cannot_succeed(job: Finalization, error: Exception) -> bool:
    """Return whether a success can never be stored, or passed on to the task's successors."""
    # Celery raises these for a signature with invalid arguments or an unknown queue.
    is_invalid = bool(job.unsent) and isinstance(error, TypeError | ValueError | LookupError)
    return job.state == states.SUCCESS and (is_invalid or _is_hopeless(error))


def _has_many_dependents(request: Any) -> bool:
    try:
        return has_many_followers(request._context)
    except (TypeError, RecursionError):  # the sender built invalid signatures
        return False


def _store(job: Finalization, rule: Rule) -> None:
    """Store the state of a task and its chain, and count the task in its chord. Idempotent."""
    request = job.request
    backend, context = request.task.backend, request._context
    if rule.dead_letter is DeadLetter.ALWAYS:
        try:
            publish_dead_letter(request.app, request.message, DeathReason.DELIVERY_LIMIT)
        except Exception as error:
            if not _is_hopeless(error):
                raise
            logger.error("Cannot dead-letter task %s[%s]: %s", request.name, request.id, error)
            job.result = rule.error(f"{rule.text} Its dead letter was rejected: {error}")
    if job.state == states.SUCCESS:
        while job.unsent:
            job.unsent[0]()
            del job.unsent[0]
        stores = not request.ignore_result
        backend.mark_as_done(request.id, job.result, request=context, store_result=stores)
        return
    backend.mark_as_failure(
        request.id,
        job.result,
        job.traceback,
        request=context,
        store_result=request.store_errors,
        call_errbacks=False,
        state=job.state,
    )
    if context.group and not request.raftmq.is_readable:
        # The task may be part of a chord, whose body only the other parts can send.
        with suppress(Exception):
            backend.on_chord_part_return(context, job.state, job.result)


def _announce(job: Finalization, reason: Reason) -> None:
    """Record the run in the task history, call its errbacks and send its signals.

    Each step runs once, even if an earlier step fails.
    """
    request, rule = job.request, reason.value
    level = logging.ERROR if rule.outcome is EndState.LOST or job.explanation else logging.INFO
    if job.state == states.SUCCESS:
        level = min(level, logging.WARNING)
    logger.log(
        level, "Task %s[%s] is %s: %s", request.name, request.id, job.state, _describe_result(job)
    )
    if rule.outcome is not None and request.message.ending < REMOVED:  # the broker records removals
        error = rule.text if rule.outcome is EndState.REVOKED else job.explanation or job.result
        name = type(job.result).__name__ if job.explanation and job.state != states.SUCCESS else ""
        record_run(request, rule.outcome, error=error, error_name=name)
    if rule.dead_letter is DeadLetter.WITH_KEEP_FAILED and keeps_failed(request.app):
        keep(request.app, request.message)
    with _logging_errors(request):
        if job.state != states.SUCCESS and job.calls_errbacks and request._context.errbacks:
            request.task.backend._call_task_errbacks(request._context, job.result, job.traceback)
    if rule.outcome is EndState.LOST:
        # notify custom request classes, as after a pool process crash
        with _logging_errors(request):
            request.on_failure(exception_info(job.result))
    with _logging_errors(request):
        if job.signal is Signal.FAILURE:
            _send_failure(request, job.result)
        elif job.signal is Signal.REVOKED:
            _send_revoked(request, reason)


def _describe_result(job: Finalization) -> str:
    if job.state == states.SUCCESS:
        return job.explanation or "result copied from the original call"
    return job.explanation or repr(job.result)


def _send_failure(request: Any, error: BaseException) -> None:
    info = exception_info(error)
    signals.task_failure.send(
        sender=request.task,
        task_id=request.id,
        exception=error,
        args=request.args,
        kwargs=request.kwargs,
        traceback=info.traceback,
        einfo=info,
    )
    request.send_event("task-failed", exception=repr(error), traceback=str(info.traceback))


def _send_revoked(request: Any, reason: Reason) -> None:
    details = {
        "terminated": reason is Reason.TERMINATED,
        "signum": request.raftmq.signum,
        "expired": reason is Reason.EXPIRED,
    }
    signals.task_revoked.send(sender=request.task, request=request._context, **details)
    request.send_event("task-revoked", **details)


@contextmanager
def _logging_errors(request: Any) -> Iterator[None]:
    try:
        yield
    except Exception:
        logger.exception("Error while finalizing task %s[%s]", request.name, request.id)
