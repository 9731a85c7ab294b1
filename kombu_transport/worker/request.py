"""The Celery request class that reports the start and outcome of each run to the broker.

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
from functools import cache, partial
from typing import Any, Final

from billiard.einfo import ExceptionInfo
from billiard.exceptions import WorkerLostError
from celery import states
from celery._state import get_current_worker_task
from celery.exceptions import Reject, TaskRevokedError, TimeLimitExceeded, WorkerTerminate
from celery.worker import state as worker_state
from celery.worker.request import Request
from kombu.utils.imports import symbol_by_name

from broker.errors import RaftMQError
from broker.wire.task_ends import CRASH_ERROR, INTERRUPTION_ERROR, EndState
from kombu_transport.errors import BrokerUnavailable, ResultsUnavailable
from kombu_transport.publishing.argument_policy import redact_headers
from kombu_transport.runtime.shutdown import is_shutting_down
from kombu_transport.runtime.thread_state import renewed_connections
from kombu_transport.worker.checkpoints import (
    Cause,
    Interrupted,
    discard_checkpoint,
    enable_checkpoints,
    is_resumable,
    read_checkpoint,
)
from kombu_transport.worker.dead_letters import (
    has_failed_permanently,
    keep,
    keeps_failed,
    requeues_on_timeout,
)
from kombu_transport.worker.declining import check_arguments
from kombu_transport.worker.evidence import (
    can_read_result,
    claimed_success,
    count_in_chord,
    is_result_of,
    own_result,
)
from kombu_transport.worker.finalization import exception_info, task_context
from kombu_transport.worker.finalizer import Reason
from kombu_transport.worker.hold import Hold
from kombu_transport.worker.lifecycle import Lifecycle
from kombu_transport.worker.outcome_claims import claim_key, is_contestable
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
from kombu_transport.worker.revocations import adopt_revocation, is_revoked
from kombu_transport.worker.trial_runs import FailedTrial, record_failed_trial

logger = logging.getLogger(__name__)

_REVOCATIONS: Final = {"expired": Reason.EXPIRED, "terminated": Reason.TERMINATED}
"""Finalization reasons, keyed by the string that Celery passes to `_announce_revoked`."""
_NO_BODY: Final[tuple[Any, ...]] = ((), {}, {})
_returned: Final[deque[tuple[str, object]]] = deque(maxlen=10_000)
"""Task ID and run ID of the overdue unique tasks that were last returned to their queues."""


class TrackedRequest(Request):
    """A request that tracks its run. It is inserted between `Request` and any custom subclass.

    For messages from other brokers, it behaves like Celery's `Request` except for `keep_failed`.
    """

    lifecycle: Lifecycle | None = None
    is_finalized = False  #: the finalizer has taken over, so Celery must not report anything else
    is_readable = True  #: false if the worker cannot decode the arguments and callbacks
    _is_dispatched = False  #: stays false under a custom strategy that bypasses the pool
    _is_interrupted = False  #: Celery has asked the pool to kill the run
    _is_handed_over = False  #: its process was killed, perhaps after it had claimed success
    _is_skipped = False  #: it was revoked or released while it waited in the pool
    _result_slot: int | None = None  #: see `pending_results`
    _checkpoint_ms = 0  #: a resumed task has been waiting only since its last checkpoint
    expires: Any
    _already_revoked: bool
    _failure: BaseException | None = None
    signum: Any = None  #: the signal that terminated the run
    killed_with: int | None = None  #: the signal that `TaskMonitor` sent to the run's process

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
        self.message.release()
        self._already_revoked = self.acknowledged = True
        return True

    # --- start of a run -------------------------------------------------------------------

    def on_accepted(self, *args: Any, **kwargs: Any) -> None:
        if self._is_skipped:
            return
        lifecycle, message = self.lifecycle, self.message
        if lifecycle is not None:
            # These pools wait for a free slot after Celery has checked for a revocation.
            if lifecycle.runs_in_process and self._is_dispatched and is_revoked(self.id):
                logger.info("Discarding revoked task: %s[%s]", self.name, self.id)
                self._is_skipped = True
                self._announce_revoked("revoked", False, None, False)
                return
            if self.task.acks_late:
                message.start()
            elif not lifecycle.runs_in_process:
                message.begin()
            elif not message.begin_before_running():
                worker_state.task_ready(self)
                logger.info("Task %s[%s] was requeued after a connection loss", self.name, self.id)
                # Raising an exception is the only way to stop the pool from running the task.
                raise TaskRevokedError(self.id)
            if lifecycle.runs_in_process and message.delivery.message.count > 1:
                lifecycle.crashes.count_run(message)
        super().on_accepted(*args, **kwargs)

    # --- end of a run ---------------------------------------------------------------------

    def on_pool_result(self, result: Any, **kwargs: Any) -> None:
        """Handle the pool's result. This replaces `on_success` as the pool's callback.

        Overriding `on_success` would not work, because Celery generates a subclass for each task
        whose `on_success` does not call `super()`.
        """
        if self._is_skipped:
            return
        if isinstance(result, ExceptionInfo):  # an exception escaped from Celery's tracer
            self.on_failure(result)
            return
        failed, _, runtime = result
        if failed is False and runtime is None:  # gevent or eventlet killed the greenlet
            if not self._is_interrupted:
                self.on_failure(exception_info(WorkerLostError("The task's greenlet was killed.")))
            return
        if failed or self.is_finalized:  # for a failure, Celery goes on to call `on_failure`
            self.on_success(result, **kwargs)
            return
        record_run(self, EndState.SUCCESS, ran_s=runtime)
        discard_checkpoint(self)
        self.release_claim()
        try:
            self.on_success(result, **kwargs)
        finally:
            self._note_outcome(EndState.SUCCESS)
            if not self.task.acks_late:
                if self.message.has_begun:
                    self.message._free_slot()
                when_done(self._result_slot, self._end_after_write)

    def release_claim(self) -> None:
        """Have the claim of this run's success deleted once no finalizer can need it."""
        links = self._payload[2]
        has_links = isinstance(links, dict) and any(links.values())  # cheaper than `_context`
        if has_links and is_contestable(self.task, self._context):
            self.message._delete_when_settled(claim_key(self._context))

    def _hand_over_if_claimed(self, error: BaseException) -> bool:
        """Pass a killed run to the finalizer if it may have sent successors. Return whether so."""
        if self.lifecycle is None or self._failure is not None or self._is_requeued_after(error):
            return False
        try:
            if claimed_success(self) is None:
                return False
        except (RaftMQError, BrokerUnavailable) as problem:
            logger.warning("Cannot check the outcome of task %s yet: %s", self.id, problem)
        worker_state.task_ready(self)
        self._is_handed_over = True
        self._finalize(Reason.RESULT_LOST, error)
        return True

    def _is_requeued_after(self, error: BaseException) -> bool:
        if isinstance(error, WorkerLostError):
            return bool(self.task.acks_late and self.task.reject_on_worker_lost)
        return requeues_on_timeout(self.task)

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
        if self.is_finalized:
            return None
        if self.killed_with is not None and not return_ok:
            return self._announce_revoked("terminated", True, self.killed_with, False)
        error = unwrap_error(exc_info)
        handle = partial(
            super().on_failure, exc_info, send_failed_event, return_ok, *args, **kwargs
        )
        is_killed = not return_ok and isinstance(error, WorkerLostError | TimeLimitExceeded)
        if is_killed and self._hand_over_if_claimed(error):
            return None
        if (
            keeps_failed(self.app)
            and has_failed_permanently(self.task, self.message, error)
            and not is_expected(self.task, exc_info)
        ):
            keep(self.app, self.message)
        if self.lifecycle is None:
            return handle()
        if self._already_cancelled and not return_ok:
            return None  # the message is requeued when the worker disconnects
        if isinstance(error, FailedTrial):
            record_failed_trial(self.message)
            return self._requeue_uncounted(self.message.release)
        if isinstance(error, Interrupted):
            return self._interrupt(*error.args)
        if isinstance(error, Hold):
            return self._hold(error.seconds)
        if return_ok:
            self.release_claim()
        if isinstance(error, Reject) and not (error.requeue and self.task.acks_late):
            worker_state.task_ready(self)
            return self._finalize(Reason.REJECTED, error, self._drop)
        state, self._failure = record_failure(self, exc_info), error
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
            self._end(state)

    def on_timeout(self, soft: bool, timeout: float, *args: Any, **kwargs: Any) -> None:
        handle = partial(super().on_timeout, soft, timeout, *args, **kwargs)
        if not soft and self._is_handed_over:
            return
        # During a cold shutdown, Celery only kills the task, and the next worker finalizes it.
        if soft or self.lifecycle is None or worker_state.should_terminate or self.is_finalized:
            handle()
            return
        error = TimeLimitExceeded(timeout)
        if self._hand_over_if_claimed(error):
            return
        if self._failure is None:
            self._failure = error
            record_run(self, EndState.FAILURE, error=error)
            if keeps_failed(self.app) and not requeues_on_timeout(self.task):
                keep(self.app, self.message)
        else:  # the prefork pool also called `on_failure`, and a chord part must count only once
            self._context.update(chord=None, chain=None)
        try:
            self._fail_in_main_process(error, handle)
        finally:
            self._end(EndState.FAILURE)

    def _fail_in_main_process(self, error: BaseException, handle: Callable[[], object]) -> None:
        """Have Celery store a failure, falling back to the finalizer if the backend raises."""
        try:
            with task_context(self):
                handle()
        except MemoryError:
            raise
        except Exception:
            logger.exception("Cannot handle the failure of task %s[%s]", self.name, self.id)
            self._finalize(Reason.FAILURE_UNSTORED, error)

    def _interrupt(self, cause: Cause) -> None:
        if cause is Cause.REVOKED:
            self._announce_revoked("revoked", False, None, False)
            return
        logger.info("Task %s[%s] was interrupted: %s", self.name, self.id, cause.value)
        record_run(self, EndState.RETRY, error=cause.value, error_name=INTERRUPTION_ERROR)
        self._requeue_uncounted(self.message._release_with_record)

    def _hold(self, seconds: float) -> None:
        logger.info(
            "Task %s[%s] put its fairness key on hold for %g s", self.name, self.id, seconds
        )
        self._requeue_uncounted(partial(self.message.hold, seconds))

    def _requeue_uncounted(self, requeue: Callable[[], None]) -> None:
        assert self.lifecycle is not None
        worker_state.task_ready(self)
        self.lifecycle.crashes.uncount_run(self.message)
        requeue()
        self.acknowledged = True
        self.send_event("task-rejected", requeue=True)

    def _end(self, state: EndState) -> None:
        """Report the end of the run to the broker, unless the finalizer has taken over."""
        if not self.is_finalized:
            self._note_outcome(state)
            self.message.end()

    def _note_outcome(self, state: EndState) -> None:
        lifecycle, message = self.lifecycle, self.message
        assert lifecycle is not None
        if message.is_counted_as_crash:
            lifecycle.crashes.forget(message)
        if message.has_begun:
            lifecycle.recent_runs.append((message.run_id, state))

    # --- acknowledgments ------------------------------------------------------------------

    def acknowledge(self, *args: Any, **kwargs: Any) -> None:
        if self.lifecycle is not None and not self._is_dispatched and self.task.acks_late:
            self._record_from_result()
        if self.acknowledged or not self.task.acks_late or is_stored(self._result_slot):
            super().acknowledge(*args, **kwargs)
            return
        self.acknowledged = True
        self.message._free_slot()
        when_done(self._result_slot, self._acknowledge_after_write, self._acknowledge_if_stored)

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
        lifecycle, message = self.lifecycle, self.message
        if lifecycle is not None and not self.acknowledged:
            if not requeue:
                if not message.delivery.end:
                    record_run(self, EndState.REJECTED)
            elif isinstance(self._failure, WorkerLostError | SystemExit | KeyboardInterrupt):
                record_run(self, EndState.RETRY, error=self._failure, error_name=CRASH_ERROR)
                lifecycle.crashes.confirm_crash(message)
            else:
                if self._failure is not None:
                    record_run(self, EndState.RETRY, error=self._failure)
                lifecycle.crashes.uncount_run(message)
        super().reject(requeue, *args, **kwargs)

    def _drop(self) -> None:
        """Reject the message immediately, so that it is routed to the dead-letter exchange."""
        if self.task.acks_late:
            self.message.reject_log_error(logger, (Exception,))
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

    def _end_after_write(self, outcome: WriteOutcome) -> None:
        if outcome is WriteOutcome.STORED:
            self.message.end()
        elif not is_shutting_down():  # otherwise, the next worker finalizes it
            self._finalize(Reason.RESULT_LOST)

    def _acknowledge_if_stored(self) -> None:
        """Ask the cluster, because a process cannot report a confirm while a task holds the GIL."""
        if self.message.acknowledged or is_stored(self._result_slot):
            return
        with suppress(ResultsUnavailable):
            if (own_result(self) or {}).get("status") == states.SUCCESS:
                self.message.finish()

    def _acknowledge_after_write(self, outcome: WriteOutcome) -> None:
        if self.message.acknowledged:
            return
        if outcome is WriteOutcome.REJECTED:
            self.acknowledged = False
            self._finalize(Reason.RESULT_REJECTED)
        elif outcome is WriteOutcome.STORED or self._read_final_result() is not None:
            self.message.finish()
        else:  # a release is not counted, because another task may have crashed the process
            logger.warning("Task %s[%s] will run again: its result was lost", self.name, self.id)
            self.message.release()

    # --- termination and revocation -------------------------------------------------------

    def terminate(self, *args: Any, **kwargs: Any) -> None:
        self._is_interrupted = True
        super().terminate(*args, **kwargs)

    def cancel(self, *args: Any, **kwargs: Any) -> None:
        self._is_interrupted = True
        try:
            super().cancel(*args, **kwargs)
        except NotImplementedError:
            if self.lifecycle is None or not _is_inside_task(self.id):
                raise
            # A cold shutdown interrupted the task in the solo pool. Propagating
            # `NotImplementedError` would mark the task as failed.
            raise WorkerTerminate from None
        if self.lifecycle is not None:
            self.lifecycle.crashes.uncount_run(self.message)

    def _announce_revoked(
        self, reason: str, terminated: bool, signum: Any, *args: Any, **kwargs: Any
    ) -> None:
        if self.lifecycle is None:
            super()._announce_revoked(reason, terminated, signum, *args, **kwargs)
        elif not self.is_finalized:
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
        except Exception:  # from the result backend; the task must not fail
            logger.exception(
                "Cannot record the completion of task %s[%s] in its chord", self.name, self.id
            )
        return meta

    def _retry_worker_lost(self, exc: BaseException, *args: Any, **kwargs: Any) -> Any:
        record_run(self, EndState.RETRY, error=exc)
        if not (is_retried := super()._retry_worker_lost(exc, *args, **kwargs)):
            record_run(self, EndState.LOST, error=exc)
        return is_retried


def _is_unstarted(request: TrackedRequest) -> bool:
    message = request.message
    is_over = request.acknowledged or request.is_finalized or message.acknowledged
    return bool(message.is_connected and not (is_over or request.time_start))


def release_unstarted(lifecycle: Lifecycle) -> None:
    """Requeue a stopping worker's prefetched resumable tasks, which Celery keeps until it exits."""
    for request in filter(_is_unstarted, lifecycle.unstarted):
        if lifecycle.runs_in_process or not request._is_dispatched:
            request._is_skipped = True
            request._requeue_uncounted(request.message.release)


def _is_inside_task(task_id: str) -> bool:
    task = get_current_worker_task()
    return task is not None and task.request.id == task_id


def extend_requests(app: Any) -> None:
    """Add `TrackedRequest` to the request class of each of the application's tasks."""
    for task in app.tasks.values():
        task.Request = _tracked(symbol_by_name(task.Request))


@cache
def _tracked(base: type) -> Any:
    if base is Request:
        return TrackedRequest
    return (
        base
        if issubclass(base, TrackedRequest)
        else type(base.__name__, (base, TrackedRequest), {})
    )


def observing_runs(apply_async: Callable[..., Any], consumer: Any) -> Callable[..., Any]:
    """Wrap a pool's `apply_async` so that a request is notified no matter how its run ends."""
    lifecycle: Lifecycle = consumer.raftmq

    def apply_observed(target: Any, *args: Any, **options: Any) -> Any:
        request = getattr(options.get("callback"), "__self__", None)
        if isinstance(request, TrackedRequest) and request.lifecycle is not None:
            request._is_dispatched, options["callback"] = True, request.on_pool_result
            request._reserve_result_slot()
            if is_resumable(request.task):
                enable_checkpoints(request.message)
                with suppress(RaftMQError, BrokerUnavailable):
                    request._checkpoint_ms = read_checkpoint(request.message).at_ms
            if lifecycle.runs_in_process:
                target = partial(_run_in_process, request, target)
            elif request.message.delivery.message.count > 1:
                # The pool process may crash the whole worker before `on_accepted` is called.
                lifecycle.crashes.count_run(request.message)
        return apply_async(target, *args, **options)

    return apply_observed


def _run_in_process(
    request: TrackedRequest, trace: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    if request._is_skipped:
        return None
    try:
        return trace(*args, **kwargs)
    except Exception:  # noqa: BLE001  the request handles it, as it does with the prefork pool
        return ExceptionInfo()


def request_to_finalize(message: Any) -> Any:
    """Build a request for a task that will not run, even if it is unregistered or undecodable."""
    consumer, name = message.lifecycle.consumer, message.headers["task"]
    task = consumer.app.tasks.get(name) or _placeholder_task(consumer.app, name)
    body, message.may_decline = _body_of(message), False
    request = _tracked(symbol_by_name(task.Request))(
        message,
        app=consumer.app,
        hostname=consumer.hostname,
        eventer=consumer.event_dispatcher,
        task=task,
        connection_errors=consumer.connection_errors,
        body=body,
        headers={**message.headers, "eta": None, "expires": None},
        decoded=True,
    )
    request.is_readable = body is not _NO_BODY
    # Clear the placeholder arguments. With `result_extended` they would be stored, and a retry
    # would run without arguments.
    if not request.is_readable:
        request._context.update(args=None, kwargs=None)
    return request


def _body_of(message: Any) -> Any:
    try:
        args, kwargs, callbacks = message.decode()
    except Exception:  # noqa: BLE001  from any serializer
        return _NO_BODY
    if args is None and callbacks is None:  # the broker discarded the body to save space
        return _NO_BODY
    return (args, kwargs, callbacks) if isinstance(callbacks or {}, dict) else _NO_BODY


def _placeholder_task(app: Any, name: str) -> Any:
    """Return an unregistered stand-in task that has the application's defaults and cannot run."""
    kind: Any = type("UnknownTask", (app.Task,), {"name": name})
    kind.bind(app)
    return kind()
