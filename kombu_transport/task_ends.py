"""Lets the broker know which tasks a worker runs, so that each of them gets an end.

    the pool accepts a task --acknowledged early--> the broker remembers the worker
    the task has ended      -----------------------> the broker notes how, and forgets the message
    the worker went away in between: the broker sends the message to another worker, which does not
    run the task but ends it as Celery does if a process of its own pool dies: `WorkerLostError` as
    the result, `link_error`, the signal `task_failure`, and a failed chord
    the worker was only cut off, and is connected again: it gets the message, and the task goes on

A task with late acknowledgement runs again instead. Celery calls a request's methods in the
worker's main process, with any pool.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable
from typing import Any

from billiard.einfo import ExceptionInfo
from billiard.exceptions import WorkerLostError
from celery import signals, states
from celery.exceptions import TimeLimitExceeded
from celery.worker import state as worker_state
from celery.worker.request import Request

from broker.wire.queues import DEATHS, Ending
from broker.wire.task_ends import EndState
from kombu_transport.failed_tasks import KeepsFailure, keep
from kombu_transport.message import Message
from kombu_transport.results_ahead import end_when_stored
from kombu_transport.results_chord import Chords
from kombu_transport.stored_ends import store_failure, stored_meta
from kombu_transport.task_records import error_in, record_run, state_after
from kombu_transport.task_requests import extend_requests, extended
from kombu_transport.worker_consumer import WorkerConsumer

logger = logging.getLogger(__name__)

_TEXTS = {
    Ending.LOST: "The worker went away while it ran the task.",
    Ending.UNDELIVERABLE: "The task came back more often than the queue's delivery limit allows.",
}
_UNSTORED = "The task has run, but its process died before the result was stored."
_UNTOLD = "Its worker went away before it could say more: see the result."


def follow_tasks(app: Any, worker: str = "", consumer: Any = None) -> None:
    """Let the requests of all tasks of a worker's application tell the broker what they do, and its
    consumers that they can end tasks. worker: its name. consumer: Celery's, of this worker."""
    extend_requests(app, FollowedRequest)
    kind = extended(app.amqp.Consumer, WorkerConsumer)
    said = {"request_part": FollowedRequest, "worker_name": worker, "known_worker": consumer}
    app.amqp.Consumer = type(kind.__name__, (kind,), said)


def _then_end(on_success: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(on_success)
    def succeed_and_end(self: Any, failed__retval__runtime: Any, **kwargs: Any) -> None:
        failed, _, ran_s = failed__retval__runtime
        if not failed:  # otherwise Celery goes on to `on_failure`
            record_run(self, EndState.SUCCESS, ran_s=ran_s)
        try:
            on_success(self, failed__retval__runtime, **kwargs)
        finally:
            if failed or self.task.acks_late:
                self._note_end()
            else:
                end_when_stored(self.id, self._note_end, self._end_unstored)

    return succeed_and_end


class FollowedRequest(Request):
    """The part of a request that tells the broker when its task begins, and how it ends."""

    _failure: BaseException | None = None

    def __init_subclass__(cls, **kwargs: Any) -> None:
        """Celery derives a class for each task, with an `on_success` that calls no other."""
        super().__init_subclass__(**kwargs)
        if (own := vars(cls).get("on_success")) is not None:
            cls.on_success = _then_end(own)  # type: ignore[method-assign]

    def on_accepted(self, *args: Any, **kwargs: Any) -> None:
        if not self.task.acks_late and isinstance(self._message, Message):
            self._message.begin()
        super().on_accepted(*args, **kwargs)

    def revoked(self) -> bool:
        if getattr(self._message, "ending", 0) not in _TEXTS:
            return bool(super().revoked())
        worker_state.revoked.discard(self.id)  # that was only to make Celery ask
        try:
            self.end_lost()
        except Exception:  # of any result backend; it would end the worker, and then the next
            logger.exception("Cannot end the lost task %s[%s] yet", self.name, self.id)
            self._message.release_later()
        return True

    def end_lost(self) -> None:
        """End the task, whose worker went away, unless it had ended already or still runs."""
        if (running := _running_here(self)) is not None:
            logger.info("Task %s[%s] still runs in this worker", self.name, self.id)
            running._message.continue_as(self._message)
        elif (state := _earlier_end(self)) is not None:
            logger.info("Task %s[%s] had ended before its worker went away", self.name, self.id)
            record_run(self, state, error="" if state is EndState.SUCCESS else _UNTOLD)
            _count_in_chord(self)
        elif self._message.ending == Ending.LOST and self._message.channel.is_reported(self.id):
            logger.info("Task %s[%s] still runs in another worker", self.name, self.id)
            self._message.release_later()
            return
        else:
            _fail(self, _TEXTS[self._message.ending])
            # The broker itself keeps a task that came back too often.
            if isinstance(self, KeepsFailure) and self._message.ending == Ending.LOST:
                keep(self.task.app, self._message)
        self.acknowledge()

    @_then_end
    def on_success(self, *args: Any, **kwargs: Any) -> None:
        super().on_success(*args, **kwargs)

    def on_failure(self, exc_info: Any, *args: Any, **kwargs: Any) -> None:
        if not (self._already_revoked or self._already_cancelled):
            self._note_failure(error_in(exc_info), str(exc_info.traceback or ""))
        try:
            super().on_failure(exc_info, *args, **kwargs)
        finally:
            self._note_end()

    def on_timeout(self, soft: bool, timeout: float) -> None:
        # A worker that stops at once ends its tasks, and tells nobody.
        ends = not soft and not worker_state.should_terminate
        if ends:
            self._note_failure(TimeLimitExceeded(timeout))
        try:
            super().on_timeout(soft, timeout)
        finally:
            if ends:
                self._note_end()

    def reject(self, requeue: bool = False) -> None:
        if requeue and self._failure is not None and not self.acknowledged:
            record_run(self, EndState.RETRY, error=self._failure)
        super().reject(requeue=requeue)

    def _announce_revoked(self, reason: str, *args: Any) -> None:
        record_run(self, EndState.REVOKED, error=reason)
        super()._announce_revoked(reason, *args)

    def _success_was_stored(self) -> Any:
        """Celery asks this from version 5.7 on, if a process of the pool has died."""
        if stored := super()._success_was_stored():
            record_run(self, EndState.SUCCESS)
            try:
                _count_in_chord(self)
            except Exception:  # of the result backend; it would end the worker
                logger.exception("Cannot count task %s[%s] in its chord", self.name, self.id)
        return stored

    def _retry_worker_lost(self, error: BaseException, *args: Any) -> Any:
        """Celery calls this from version 5.7 on, for `retry_on_worker_lost`."""
        record_run(self, EndState.RETRY, error=error)
        if not (retried := super()._retry_worker_lost(error, *args)):
            self._note_failure(error)
        return retried

    def _end_unstored(self) -> None:
        """The task has succeeded, but its process died before the cluster confirmed the result."""
        if _stored_state(self) in states.READY_STATES:
            _count_in_chord(self)
        else:
            _fail(self, _UNSTORED)

    def _note_failure(self, error: BaseException, traceback: str = "") -> None:
        self._failure = error
        record_run(self, state_after(error), error=error, traceback=traceback)

    def _note_end(self) -> None:
        """Tell the broker that the task is over, unless Celery has cancelled it silently."""
        if not self._already_cancelled and isinstance(self._message, Message):
            self._message.end()


def _running_here(request: Any) -> Any:
    """Return the request with which this worker runs the same task since before it was cut off."""
    for other in tuple(worker_state.active_requests):
        if isinstance(other._message, Message) and other._message.came_again_as(request._message):
            return other
    return None


def _earlier_end(request: Any) -> EndState | None:
    """Return how the task ended before its worker went away; None if it did not."""
    if request.id in worker_state.successful_requests:  # here, while this worker was cut off
        return EndState.SUCCESS
    state = _stored_state(request)
    if state == states.RETRY:
        # That may be from an attempt before this one, or from a worker that stopped at once.
        if request._message.has_successor():
            return EndState.RETRY
        state = _stored_state(request)  # the retry may have ended meanwhile
    if state in states.PROPAGATE_STATES and DEATHS in request._message.headers:
        return None  # somebody has sent a dead letter back: that end is from before
    return EndState[state] if state in states.READY_STATES else None


def _count_in_chord(request: Any) -> None:
    """Count a task in its chord, because its process may have died just after it stored the result.

    Only our own backend counts a part once, however often it is told.
    """
    backend, context = request.task.backend, request._context
    if context.chord and isinstance(backend, Chords):
        meta = stored_meta(request, request.id)
        if meta["status"] in states.READY_STATES:
            backend.on_chord_part_return(context, meta["status"], meta["result"])


def _stored_state(request: Any) -> str:
    """Return the state in the result backend; PENDING if there is none, or no backend."""
    if request.ignore_result:
        return str(states.PENDING)
    return str(stored_meta(request, request.id)["status"])


def _fail(request: Any, text: str) -> None:
    """Do what Celery does if a process of the pool dies with the task."""
    logger.error("Task %s[%s] is lost: %s", request.name, request.id, text)
    try:
        raise WorkerLostError(text)
    except WorkerLostError as error:
        info = ExceptionInfo()
        record_run(request, EndState.LOST, error=error)
        store_failure(request, error)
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
