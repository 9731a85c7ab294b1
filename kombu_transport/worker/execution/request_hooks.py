"""Gives tasks the tracked request class, and connects their requests to the pool and finalizer."""

from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from typing import Any, Final

from billiard.einfo import ExceptionInfo
from celery.exceptions import TaskRevokedError
from celery.worker.request import Request
from kombu.utils.imports import symbol_by_name

from broker.errors import RaftMQError
from kombu_transport.errors import BrokerUnavailable
from kombu_transport.internals import TRACKING
from kombu_transport.runtime.async_runs import Process
from kombu_transport.runtime.run_states import Event
from kombu_transport.turned_off import turn_off
from kombu_transport.worker.deploys.checkpoints import (
    enable_checkpoints,
    is_resumable,
    read_checkpoint,
)
from kombu_transport.worker.execution import runs
from kombu_transport.worker.execution.lifecycle import Lifecycle
from kombu_transport.worker.execution.request import TrackedRequest
from kombu_transport.worker.execution.stuck_threads import replace_thread
from kombu_transport.worker.settlement import report

_NO_BODY: Final[tuple[Any, ...]] = ((), {}, {})


def extend_requests(app: Any) -> set[str]:
    """Add `TrackedRequest` to each task's request class. Return the tasks for which that fails."""
    untracked = set()
    for name, task in app.tasks.items():
        try:
            task.Request = _tracked(symbol_by_name(task.Request))
        except Exception as error:  # noqa: BLE001  from the application's classes
            untracked.add(name)
            turn_off(TRACKING, f"an extensible request class for task {name}", error)
    return untracked


@cache
def _tracked(base: type) -> Any:
    if base is Request:
        return TrackedRequest
    if issubclass(base, TrackedRequest):
        return base
    return type(base.__name__, (base, TrackedRequest), {})


def gating_starts(on_task_request: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap the function that passes a request to the pool once its ETA and rate limit allow."""

    def pass_gate(request: Any, *args: Any, **options: Any) -> Any:
        hand_over = partial(on_task_request, request, *args, **options)
        if isinstance(request, TrackedRequest) and request.raftmq.lifecycle is not None:
            return request.raftmq.lifecycle.gate.submit(request, hand_over)
        return hand_over()

    return pass_gate


def observing_runs(apply_async: Callable[..., Any], consumer: Any) -> Callable[..., Any]:
    """Wrap a pool's `apply_async` so that a request is notified no matter how its run ends."""
    lifecycle: Lifecycle = consumer.raftmq
    Process.replace_thread = replace_thread

    def apply_observed(target: Any, *args: Any, **options: Any) -> Any:
        request = getattr(options.get("callback"), "__self__", None)
        if isinstance(request, TrackedRequest) and request.raftmq.lifecycle is not None:
            message, options["callback"] = request.message, partial(runs.on_pool_result, request)
            if on_error := options.get("error_callback"):
                options["error_callback"] = partial(runs.on_pool_error, request, on_error)
            if on_timeout := options.get("timeout_callback"):
                options["timeout_callback"] = partial(runs.on_pool_timeout, request, on_timeout)
            if message.delivery.message.count > 1:
                runs.finalize_if_ended(request)
            if not report(message, Event.DISPATCH) and message.run_state.is_taken_over:
                raise TaskRevokedError(request.id)  # Celery then frees the pool's slot
            runs.reserve_result_slot(request)
            if is_resumable(request.task):
                enable_checkpoints(message)
                with suppress(RaftMQError, BrokerUnavailable):
                    request.raftmq.checkpoint_ms = read_checkpoint(message).at_ms
            if lifecycle.runs_in_process:
                target = partial(_run_in_process, request, target)
        return apply_async(target, *args, **options)

    return apply_observed


def _run_in_process(
    request: TrackedRequest, trace: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    if request.message.run_state.is_taken_over:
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
    is_untracked = name in message.lifecycle.untracked
    request = _tracked(Request if is_untracked else symbol_by_name(task.Request))(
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
    request.raftmq.is_readable = body is not _NO_BODY
    # Clear the placeholder arguments. With `result_extended` they would be stored, and a retry
    # would run without arguments.
    if not request.raftmq.is_readable:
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
