"""Determines which calls a worker's code accepts, without running a task."""

import inspect
from collections.abc import Callable
from hashlib import blake2b
from types import MethodType
from typing import Any, Final, NamedTuple

from celery import Task

from broker.system.signatures import UNKNOWN_SIGNATURE, read_signature
from kombu_transport.internals import ARGUMENT_CHECKS
from kombu_transport.turned_off import turn_off

DECLARED_RUN: Final = "raftmq_declared_run"
"""The attribute in which a wrapper of a task's `run` keeps the original."""
_DEFAULT_STRATEGY: Final = "celery.worker.strategy:default"
_CACHED: Final = "_raftmq_call_check"


class CallCheck(NamedTuple):
    """The calls that a task accepts.

    A task that dispatches to other functions provides its own from a `raftmq_call_check` method.
    """

    check: Callable[..., object]  #: raises `TypeError` if its arguments do not fit the task
    version: str  #: equal in workers whose task accepts the same calls


def code_version(app: Any) -> int:
    """Return a hash that is equal for workers that accept the same calls."""
    tasks = sorted((name, call_check(task).version) for name, task in app.tasks.items())
    digest = blake2b(repr(tasks).encode(), digest_size=6).digest()
    return int.from_bytes(digest, "little") + 1


def call_check(task: Any) -> CallCheck:
    """Return a task's check, which accepts every call if the signature is not known."""
    found: CallCheck | None = vars(task).get(_CACHED)
    if found is None:
        try:
            found = _build_check(task)
        except Exception as error:  # noqa: BLE001  from a property of the task's class
            found = _UNCHECKED
            turn_off(ARGUMENT_CHECKS, f"the signature of task {task.name}", repr(error))
        vars(task)[_CACHED] = found
    return found


def signature_check(function: Any) -> CallCheck:
    """Return the check for a function. Decorators are not unwrapped, as they may add arguments."""
    if (signature := read_signature(function, follow_wrapped=False)) is UNKNOWN_SIGNATURE:
        return _UNCHECKED
    return CallCheck(signature.bind, _describe(signature))


def application_method(task: Any, name: str) -> Any:
    """Return a method of a task or its class, skipping the one that `resumable` puts before it."""
    methods = getattr(task, "_raftmq_methods", None)
    return getattr(task, name) if methods is None else methods.inherited(task, name)


def overrides_call(task: Any) -> bool:
    """Unlike Celery's `task_has_custom`, this ignores the `__call__` that a worker patches in."""
    return application_method(type(task), "__call__") is not Task.__call__


def declared_run(task: Any) -> Any:
    """Return a task's `run` without the wrappers of `autoretry_for` and of a singleton task."""
    run = getattr(task, "_orig_run", task.run)
    return getattr(run, DECLARED_RUN, run)


def arguments_as_sent(task: Any, args: Any, kwargs: Any) -> tuple[Any, Any]:
    """Return a call's arguments with Pydantic's models converted, as they are for a message."""
    dump = getattr(task, "_dump_pydantic_arguments", None)
    return (args, kwargs) if dump is None else dump(args, kwargs)


def _build_check(task: Any) -> CallCheck:
    if hasattr(task, "raftmq_call_check"):
        own: CallCheck = task.raftmq_call_check()
        return own
    if not task.typing or task.Strategy != _DEFAULT_STRATEGY:
        return _UNCHECKED
    run = declared_run(task)
    validated = _unwrap_pydantic(run)
    if validated is None and _has_exact_header(task):
        # `apply_async` has made the same check, which is faster than binding a signature.
        return CallCheck(task.__header__, signature_check(task.__header__).version)
    if overrides_call(task):  # it may pass other arguments to `run`
        return signature_check(application_method(task, "__call__"))
    return signature_check(validated or run)


def _has_exact_header(task: Any) -> bool:
    """Celery's check of a partial, a callable object or its method wrongly expects a `self`."""
    declared: Any = getattr(task, "__wrapped__", None)
    function = declared.__func__ if getattr(declared, "__self__", None) is task else declared
    return hasattr(task, "__header__") and inspect.isfunction(function)


def _unwrap_pydantic(run: Any) -> Any:
    """Return the function behind the wrapper for `pydantic=True`, or None for other tasks."""
    is_from_celery = getattr(run, "__globals__", {}).get("__name__") == "celery.app.base"
    if not is_from_celery or (function := getattr(run, "__wrapped__", None)) is None:
        return None
    return MethodType(function, run.__self__) if inspect.ismethod(run) else function


def _describe(signature: inspect.Signature) -> str:
    """Describe a signature without its default values, whose `repr` can differ by process."""
    parameters = signature.parameters.values()
    return repr([(each.name, each.kind.name, each.default is each.empty) for each in parameters])


_UNCHECKED: Final = CallCheck(lambda *_args, **_kwargs: None, "")
