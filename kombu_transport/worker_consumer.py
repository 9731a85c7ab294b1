"""The consumer through which a worker gets its tasks. It ends those that the worker will not run.

    the message was removed from its queue, or merged    `removed_tasks.py`
    the worker does not know the task, or cannot read it
        it only needs an end                             the end, as for any other task
        it was to run                                    it fails: result, `link_error`, chord

Only this consumer tells the broker that it can end tasks. It does so for each of its queues, also
for those that `add_consumer` adds. Other consumers in the worker's process get no such message.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable
from typing import Any, NamedTuple

from celery import states
from celery.exceptions import InvalidTaskError, NotRegistered
from celery.worker.consumer import Consumer as Worker
from kombu import Consumer
from kombu.utils.imports import symbol_by_name

from broker.wire.queues import ENDS_REMOVED, ENDS_TASKS, REMOVED, WORKER
from kombu_transport.message import Message
from kombu_transport.removed_tasks import end_removed
from kombu_transport.stored_ends import store_failure
from kombu_transport.task_records import record_refusal
from kombu_transport.task_requests import extended
from kombu_transport.worker_report import report_running

logger = logging.getLogger(__name__)

_NO_BODY: tuple[Any, ...] = ((), {}, {})


class WorkerConsumer(Consumer):
    """The part of the class for which Celery's `app.amqp.Consumer` stands."""

    request_part: type  #: that the requests of the worker's tasks have
    worker_name = ""
    known_worker: Any = None  #: Celery's own consumer, if `follow_tasks` has got it
    on_decode_error: Any
    _ends: _Ends | None = None  #: None: this consumer does not belong to the worker

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        # Celery gives its consumer of tasks this method, which an application may have replaced.
        worker = self.known_worker or getattr(self.on_decode_error, "__self__", None)
        if not isinstance(worker, Worker) or worker.on_decode_error != self.on_decode_error:
            return
        self._ends = ends = _Ends(worker, self.request_part)
        for name in ("on_decode_error", "on_unknown_task", "on_invalid_task"):
            if not isinstance(refuse := getattr(worker, name), _EndOrRefuse):
                setattr(worker, name, _EndOrRefuse(ends, refuse))
        self.on_decode_error = worker.on_decode_error
        report_running(worker)

    def consume(self, no_ack: bool | None = None) -> None:
        if self._ends is not None:
            said: dict[str, Any] = {ENDS_TASKS: True, ENDS_REMOVED: True}
            if self.worker_name:
                said[WORKER] = self.worker_name
            for queue in self.queues:  # these are copies
                queue.consumer_arguments = {**(queue.consumer_arguments or {}), **said}
        super().consume(no_ack)

    def _receive_callback(self, message: Any) -> Any:
        if self._ends is None or getattr(message, "ending", 0) < REMOVED:
            return super()._receive_callback(message)
        if self.accept is not None:
            message.accept = self.accept
        return end_removed(message, self._ends.request_for)


class _Ends(NamedTuple):
    """Ends tasks without Celery's way of receiving them."""

    worker: Any
    request_part: type

    def fail(self, message: Message, error: BaseException) -> None:
        """Tell those who wait for a task that this worker cannot run it."""
        record_refusal(message.delivery, message.headers, self.worker)
        request, name = self.request_for(message), message.headers["task"]
        is_unknown = name not in self.worker.strategies
        error = NotRegistered(name) if is_unknown else InvalidTaskError(f"cannot read it: {error}")
        backend, context = request.task.backend, request._context
        # Celery stores the result of an unknown task too, but the errbacks may want to read it.
        store_failure(request, error)
        if context.group and _body_of(message) is _NO_BODY:
            # It may be part of a chord, whose body only the other parts can send.
            with contextlib.suppress(Exception):
                backend.on_chord_part_return(context, states.FAILURE, error)

    def request_for(self, message: Message) -> Any:
        """Return a request that is only good for an end, whatever the message is like."""
        worker, name = self.worker, message.headers["task"]
        task = worker.app.tasks.get(name) or _stand_in(worker.app, name)
        return extended(symbol_by_name(task.Request), self.request_part)(
            message,
            on_ack=message.ack_log_error,
            on_reject=message.reject_log_error,
            app=worker.app,
            hostname=worker.hostname,
            eventer=worker.event_dispatcher,
            task=task,
            connection_errors=worker.connection_errors,
            body=_body_of(message),
            headers={**message.headers, "eta": None, "expires": None},
            decoded=True,
        )


class _EndOrRefuse:
    """Stands for a method with which Celery refuses a message: (..., message, error)."""

    def __init__(self, ends: _Ends, refuse: Callable[..., Any]) -> None:
        self.__self__, self._ends, self._refuse = ends.worker, ends, refuse

    def __call__(self, *args: Any) -> Any:
        message, error = args[-2:]
        if isinstance(message, Message) and message.is_task:
            try:
                if message.ending:
                    return self._ends.request_for(message).revoked()
                self._ends.fail(message, error)
            except Exception:  # of any result backend; it would end the worker, and then the next
                logger.exception("Cannot end the task %s", message.headers["id"])
        return self._refuse(*args)


def _body_of(message: Message) -> Any:
    """Return the arguments of a task and what follows it; none if the worker cannot read them."""
    try:
        args, kwargs, followers = message.decode()
    except Exception:  # noqa: BLE001  of any serializer
        return _NO_BODY
    return (args, kwargs, followers) if isinstance(followers or {}, dict) else _NO_BODY


def _stand_in(app: Any, name: str) -> Any:
    """Return a task with the application's defaults. It is not registered, and cannot run."""
    kind: Any = type("UnknownTask", (app.Task,), {"name": name})
    kind.bind(app)
    return kind()
