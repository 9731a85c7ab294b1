"""The `resumable` decorator, with which a long task continues from its last checkpoint."""

import inspect
import json
import warnings
from collections.abc import Callable
from contextlib import nullcontext
from contextvars import ContextVar
from decimal import Decimal
from functools import partial, wraps
from numbers import Real
from typing import Any, Final, Literal, overload
from uuid import uuid4

from celery import Signature, Task

import kombu_transport.require_broker  # noqa: F401
from broker.errors import ConfigError, ContentTooLarge, InvalidArgument
from broker.system.signatures import read_signature
from broker.tasks.model.progress import CALL, VALUE_BYTES_MAX, Checkpoint
from kombu_transport.app.resumable_run import (
    MEMORY,
    MemoryStore,
    Run,
    as_new_call,
    changes_arguments,
    copy_call,
    without_call_header,
)
from kombu_transport.app.task_decorator import Base, Pydantic, TaskDecorator, given_options
from kombu_transport.app.task_types import WithoutStubs
from kombu_transport.app.unique import is_task_decorator, reject_unique_and_resumable
from kombu_transport.runtime.async_runs import ASYNC_MARK
from kombu_transport.runtime.transactions import watch_transactions
from kombu_transport.worker.deploys.checkpoints import is_resumable
from kombu_transport.worker.deploys.time_budget import mark_call_limit, mark_task_limit

_REQUIRED: Final = {"acks_late": True, "reject_on_worker_lost": True}
_AMOUNT_MAX: Final = 1 << 53
_START_OVER: Final = "raftmq_start_over"
"""The request attribute that has the argument `start_over` for as long as `retry` runs."""


def resumable(
    task: Callable[..., Any],
    *,
    bind: bool = False,
    base: type[Base] | None = None,
    pydantic: Pydantic | None = None,
    **options: Any,
) -> TaskDecorator[Literal["resumable"], Literal[True], Base, Pydantic]:
    """Return a decorator that defines a task that survives deploys and crashes.

    Use `@resumable(app.task, bind=True)` in place of `@app.task(bind=True)`. The task calls
    `self.checkpoint(value, done=None, total=None)` after each step, and reads the last value from
    `self.progress`, which is None at first. If the worker is shutting down, `checkpoint` does not
    return: the task is requeued, and another worker calls it again with the same arguments.

    A retry continues from the last checkpoint, unless you call `self.retry(start_over=True)`. A
    retry that changes the arguments raises `InvalidArgument` unless `start_over` is True or False.

    Args:
        task: `app.task` or `shared_task`.
        bind: Must be True. Annotate `self` as `ResumableTask`.
        base: Passed to `task`.
        pydantic: Passed to `task`.
        **options: Arguments for `task`. `acks_late` and `reject_on_worker_lost` are always true.

    Raises:
        ConfigError: An option is invalid, or the task is also unique.
    """
    options |= given_options(bind=bind, base=base, pydantic=pydantic)
    reject_unique_and_resumable(options := {**_REQUIRED, **options, "raftmq_resumable": True})
    if not (is_task_decorator(task) and bind):
        raise ConfigError(
            "write @resumable(app.task, bind=True) or @resumable(shared_task, bind=True)"
        )
    _check_required(options.__getitem__)

    def decorate(function: Callable[..., Any]) -> Any:
        if hasattr(function, "delay"):
            raise ConfigError("@resumable replaces @app.task, and cannot be combined with @unique")
        is_coroutine = inspect.iscoroutinefunction(function) or hasattr(function, ASYNC_MARK)
        if is_coroutine or inspect.isgeneratorfunction(function):
            raise ConfigError("a resumable task cannot be a coroutine or a generator")
        methods = _Methods(function)

        @wraps(function)
        def run(self: Any, /, *args: Any, **kwargs: Any) -> Any:
            return methods.run(self, args, kwargs)

        # Celery checks the arguments of a call against this, and finds Pydantic's models in it.
        read: Any = inspect.signature if pydantic else read_signature
        vars(run)["__signature__"] = read(function, follow_wrapped=False)
        return task(**{**methods.attributes(), **mark_task_limit(options), **options})(run)

    return TaskDecorator(decorate)


class _Methods:
    """The methods of one resumable task's class, which come before those of any base class."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function
        self._current: ContextVar[Run | None] = ContextVar("raftmq_run", default=None)

    def attributes(self) -> dict[str, Any]:
        methods: dict[str, Callable[..., Any]] = {
            "__call__": self._call,
            "apply_async": self._apply_async,
            "checkpoint": self._checkpoint,
            "retry": self._retry,
            "replace": self._replace,
            "signature_from_request": self._signature_from_request,
        }
        attributes = {name: _as_method(method) for name, method in methods.items()}
        return {**attributes, "progress": property(self._progress), "_raftmq_methods": self}

    def inherited(self, task: Any, name: str) -> Any:
        """Return the method that a task or its class would have without the decorator."""
        kinds = (task if isinstance(task, type) else type(task)).__mro__
        own = next(kind for kind in kinds if vars(kind).get("_raftmq_methods") is self)
        return getattr(super(own, task), name)

    def _call(self, task: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Run the task in this process."""
        run = Run(task, self._function, self._current.get())
        call = self.inherited(task, "__call__")
        if run.is_traced and getattr(call, "__module__", None) == Task.__module__:
            call = task.run  # as the tracer does, because Celery's method replaces the request
        return self._enter(task, run, call, args, kwargs)

    def run(self, task: Any, args: Any, kwargs: Any) -> Any:
        if (outer := self._current.get()) is not None and not outer.is_in_function:
            return outer.call_function(*args, **kwargs)
        run = Run(task, self._function, outer)
        return self._enter(task, run, run.call_function, args, kwargs)

    def _enter(self, task: Any, run: Run, call: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        if run.is_in_worker:
            _check_required(partial(getattr, task))  # `task_annotations` can override them
        with self._current.set(run):
            return run.call(call, args, kwargs)

    def _apply_async(self, task: Any, /, *args: Any, **options: Any) -> Any:
        """Send the task. The arguments are those of Celery's `Task.apply_async`."""
        mark_call_limit(task.app, options)
        return self.inherited(task, "apply_async")(*args, **options)

    def _checkpoint(
        self, task: Any, /, value: object, done: float | None = None, total: float | None = None
    ) -> None:
        """Store the JSON value from which the task resumes, and stop here if it must."""
        if (run := self._current.get()) is None or not run.is_in_function:
            raise ConfigError("call checkpoint() in the thread that is running the task")
        run.checkpoint(_checked(value, done, total))

    def _progress(self, task: Any) -> Any:
        """Return the value of the last checkpoint, or None."""
        return None if (run := self._current.get()) is None else run.progress

    def _retry(self, task: Any, /, *args: Any, start_over: object = None, **options: Any) -> Any:
        """Retry the task, from the beginning if `start_over`, or else from its last checkpoint."""
        if start_over is not None and not isinstance(start_over, bool):
            raise InvalidArgument(f"start_over is {start_over!r}; it must be True or False")
        send = partial(self.inherited(task, "retry"), *args, **options)
        request, run = task.request, self._current.get()
        if not request.called_directly:  # otherwise, threads share the request
            vars(request)[_START_OVER] = start_over
        try:
            with as_new_call(request) if start_over else nullcontext():
                return send() if run is None else run.retry(send, start_over)
        finally:
            vars(request).pop(_START_OVER, None)

    def _signature_from_request(
        self,
        task: Any,
        /,
        request: Any = None,
        args: Any = None,
        kwargs: Any = None,
        *more: Any,
        **options: Any,
    ) -> Any:
        """Return a signature that repeats the call. It resumes only with the same arguments."""
        request = task.request if request is None else request
        inherited = self.inherited(task, "signature_from_request")
        build = partial(inherited, request, args, kwargs, *more, **options)
        is_decided = vars(request).get(_START_OVER) is not None
        if is_decided or not changes_arguments(task, request, args, kwargs):
            return build()
        if _START_OVER in vars(request):
            raise InvalidArgument(
                f"task {task.name} retries with other arguments, to which its checkpoint may not "
                "apply: pass start_over=True or start_over=False to retry(), or in retry_kwargs"
            )
        with as_new_call(request):
            return build()

    def _replace(self, task: Any, /, sig: Any, *args: Any, **options: Any) -> Any:
        """Replace the task, unless it has been interrupted. The replacement has no checkpoint."""
        if (run := self._current.get()) is not None:
            run.stop_if_interrupted()
        if CALL in (headers := sig.options.get("headers") or {}):
            sig.set(headers={name: each for name, each in headers.items() if name != CALL})
        with without_call_header(task.request):
            return self.inherited(task, "replace")(sig, *args, **options)


def _as_method(bound: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(bound)
    def method(*args: Any, **kwargs: Any) -> Any:
        return bound(*args, **kwargs)

    return method


@overload
def run_interrupted(signature: WithoutStubs, *, after: int = 1) -> Any: ...
@overload
def run_interrupted[R](signature: Signature[R], *, after: int = 1) -> R: ...  # type: ignore[type-var]  # Celery is skipped
def run_interrupted(signature: Any, *, after: int = 1) -> Any:
    """Run a resumable task in a test, interrupting and resuming it until it finishes.

    Args:
        signature: The call, such as `export.s(account)`. It runs eagerly, without a broker.
        after: The number of checkpoints after which each run is interrupted.

    Returns:
        The task's return value. If the task fails, its exception is raised. A mistake for which a
        worker logs a warning also causes a `RuntimeWarning`.

    Raises:
        ConfigError: An argument is invalid.
        AssertionError: The task was never interrupted, or does not resume from its checkpoint.
    """
    if not (isinstance(signature, Signature) and is_resumable(signature.type)):
        raise ConfigError("pass the signature of a resumable task, such as export.s(account)")
    if type(after) is not int or after < 1:
        raise ConfigError(f"after is {after!r}; it must be a positive integer")
    store = MemoryStore(signature.id or str(uuid4()), after)
    try:
        with watch_transactions(ignores_earlier=True):
            return _run_until_finished(signature, store)
    finally:
        for text in dict.fromkeys(store.warnings):
            warnings.warn(text, RuntimeWarning, stacklevel=2)


def _run_until_finished(signature: Any, store: MemoryStore) -> Any:
    stops = set[tuple[int, str]]()
    while True:
        call = copy_call(store.retry or signature)
        headers = {**(call.options.get("headers") or {}), MEMORY: store}
        result = call.apply(task_id=store.task_id, headers=headers, throw=False)
        if result.failed() or not store.is_interrupted:
            break
        if (stop := (store.fresh_starts, store.last.value)) in stops:
            raise AssertionError(
                f"the task stopped twice at the checkpoint {store.last.value}; it must continue "
                "from self.progress"
            )
        stops.add(stop)
    value = result.get(disable_sync_subtasks=False)
    if not stops:
        raise AssertionError(
            f"the task committed fewer than {store.limit} checkpoints in a run; commit after "
            "each step, and in Django use a TransactionTestCase"
        )
    return value


def _check_required(option: Callable[[str], object]) -> None:
    for name in _REQUIRED:
        if not option(name):
            raise ConfigError(f"a resumable task needs {name}=True, or a crash would lose it")


def _checked(value: object, done: object, total: object) -> Checkpoint:
    try:
        text = json.dumps(value, allow_nan=False, ensure_ascii=False, separators=(",", ":"))
    except (TypeError, ValueError, RecursionError) as error:
        advice = "convert it first, for example with str()"
        raise InvalidArgument(f"the checkpoint is not a JSON value ({error}): {advice}") from None
    data = text.encode(errors="backslashreplace")  # a file name can contain a lone surrogate
    if len(data) > VALUE_BYTES_MAX:
        raise ContentTooLarge(
            f"the checkpoint has {len(data)} bytes; the limit is {VALUE_BYTES_MAX}: store a "
            "position instead of the data"
        )
    if _has_converted_key(value):
        raise InvalidArgument(
            "the checkpoint has a dictionary key that is not a string, which self.progress would "
            "return as a string: convert it with str()"
        )
    return Checkpoint(
        value=data.decode(), done=_amount("done", done), total=_amount("total", total)
    )


def _has_converted_key(value: object) -> bool:
    pending = [value]
    while pending:
        if isinstance(each := pending.pop(), dict):
            if not all(isinstance(key, str) for key in each):
                return True
            pending.extend(each.values())
        elif isinstance(each, list | tuple):
            pending.extend(each)
    return False


def _amount(name: str, value: Any) -> float | None:
    if value is None:
        return None
    if not (isinstance(value, Real | Decimal) and 0 <= (amount := float(value)) <= _AMOUNT_MAX):
        raise InvalidArgument(f"{name} is {value!r}; it must be a number from 0 to {_AMOUNT_MAX}")
    return int(amount) if amount.is_integer() else amount
