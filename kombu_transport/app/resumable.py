"""The `resumable` decorator, with which a long task continues from its last checkpoint."""

from __future__ import annotations

import inspect
import json
import logging
from collections.abc import Callable
from contextvars import ContextVar
from decimal import Decimal
from functools import partial, wraps
from numbers import Real
from typing import Any, Final
from uuid import uuid4

from celery import Signature

from broker.errors import ConfigError, ContentTooLarge, InvalidArgument
from broker.task_model.progress import CALL, VALUE_BYTES_MAX, Checkpoint
from kombu_transport.app.unique import is_task_decorator, reject_unique_and_resumable
from kombu_transport.publishing.groups import flush_block
from kombu_transport.runtime.transactions import CommitGate, open_transactions
from kombu_transport.worker.checkpoints import Cause, CheckpointStore, Interrupted, is_resumable

logger = logging.getLogger(__name__)

_REQUIRED: Final = {"acks_late": True, "reject_on_worker_lost": True}
_AMOUNT_MAX: Final = 1 << 53
_MEMORY: Final = "raftmq_checkpoints"
"""The header that passes a `_MemoryStore` to an eager run and its retries."""


def resumable(task: Callable[..., Any], **options: Any) -> Callable[[Callable[..., Any]], Any]:
    """Return a decorator that defines a task that survives deploys and crashes.

    Use `@resumable(app.task, bind=True)` in place of `@app.task(bind=True)`. The task calls
    `self.checkpoint(value, done=None, total=None)` after each step, and reads the last value from
    `self.progress`, which is None at first. If the worker is shutting down, `checkpoint` does not
    return: the task is requeued, and another worker calls it again with the same arguments.

    Args:
        task: `app.task` or `shared_task`.
        **options: Arguments for `task`. `acks_late` and `reject_on_worker_lost` are always true.

    Raises:
        ConfigError: An option is invalid, or the task is also unique.
    """
    reject_unique_and_resumable(options := {**_REQUIRED, **options, "raftmq_resumable": True})
    if not (is_task_decorator(task) and options.get("bind")):
        raise ConfigError(
            "write @resumable(app.task, bind=True) or @resumable(shared_task, bind=True)"
        )
    _check_required(options.__getitem__)

    def decorate(function: Callable[..., Any]) -> Any:
        if hasattr(function, "delay"):
            raise ConfigError("@resumable replaces @app.task, and cannot be combined with @unique")
        if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
            raise ConfigError("a resumable task cannot be a coroutine or a generator")
        current: ContextVar[_Run | None] = ContextVar("raftmq_run", default=None)

        @wraps(function)
        def run(self: Any, /, *args: Any, **kwargs: Any) -> Any:
            token = current.set(this := _Run(self, _store_for(self, bool(current.get()))))
            try:
                return this.call(function, args, kwargs)
            finally:
                current.reset(token)

        def checkpoint(
            self: Any, value: object, done: float | None = None, total: float | None = None
        ) -> None:
            """Store the JSON value from which the task resumes, and stop here if it must."""
            if (this := current.get()) is None:
                raise ConfigError("call checkpoint() in the thread that is running the task")
            this.checkpoint(_checked(value, done, total))

        def progress(self: Any) -> Any:
            """Return the value of the last checkpoint, or None."""
            return None if (this := current.get()) is None else this.progress

        # Celery checks the arguments of a call against this.
        vars(run)["__signature__"] = inspect.signature(function, follow_wrapped=False)
        return task(checkpoint=checkpoint, progress=property(progress), **options)(run)

    return decorate


def run_interrupted(signature: Any, *, after: int = 1) -> Any:
    """Run a resumable task in a test, interrupting and resuming it until it finishes.

    Args:
        signature: The call, such as `export.s(account)`. It runs eagerly, without a broker.
        after: The number of checkpoints after which each run is interrupted.

    Returns:
        The task's return value. If the task fails, its exception is raised.

    Raises:
        ConfigError: An argument is invalid.
        AssertionError: The task was never interrupted, or does not resume from its checkpoint.
    """
    if not (isinstance(signature, Signature) and is_resumable(signature.type)):
        raise ConfigError("pass the signature of a resumable task, such as export.s(account)")
    if type(after) is not int or after < 1:
        raise ConfigError(f"after is {after!r}; it must be a positive integer")
    return _run_until_finished(signature, _MemoryStore(signature.id or str(uuid4()), after))


def _run_until_finished(signature: Any, store: _MemoryStore) -> Any:
    headers, values = {**(signature.options.get("headers") or {}), _MEMORY: store}, set[str]()
    while True:
        result = signature.apply(task_id=store.task_id, headers=headers, throw=False)
        if result.failed() or not store.is_interrupted:
            break
        if store.last.value in values:
            raise AssertionError(f"the task stopped twice at the checkpoint {store.last.value}")
        values.add(store.last.value)
    value = result.get(disable_sync_subtasks=False)
    if not values:
        raise AssertionError(
            f"the task committed fewer than {store.limit} checkpoints in a run; those inside "
            "atomic() need a TransactionTestCase"
        )
    return value


class _MemoryStore:
    """Keeps the checkpoint of a run that no RaftMQ worker has started."""

    def __init__(self, task_id: str = "", limit: int | None = None) -> None:
        self.task_id, self.limit = task_id, limit
        self.last, self._count = Checkpoint(), 0

    @property
    def is_interrupted(self) -> bool:
        return self._count == self.limit

    def load(self) -> Checkpoint:
        self._count = 0
        return self.last

    def save(self, checkpoint: Checkpoint) -> Cause | None:
        self.last, self._count = checkpoint, self._count + 1
        return Cause.SHUTDOWN if self.is_interrupted else None


def _store_for(task: Any, is_nested: bool) -> CheckpointStore | _MemoryStore:
    request = task.request
    if request.is_eager:
        store: _MemoryStore | None = (request.headers or {}).get(_MEMORY)
        if store is None or store.task_id != request.id:
            store = _MemoryStore(request.id)
            request.headers = {**(request.headers or {}), _MEMORY: store}
        return store
    if is_nested or CALL not in (request.properties or ()):
        return _MemoryStore()
    _check_required(partial(getattr, task))  # `task_annotations` can override them
    if open_transactions():
        logger.warning("Task %s runs inside one transaction, so it stores no checkpoint", task.name)
    return CheckpointStore(task)


class _Stop(BaseException):
    """Unwinds a task from its checkpoint, past any `except Exception`."""


class _Run:
    """One call of a resumable task's function."""

    def __init__(self, task: Any, store: CheckpointStore | _MemoryStore) -> None:
        self._task, self._store = task, store
        self._last = store.load()
        self._gate: CommitGate[Checkpoint] = CommitGate(self._save)
        self._cause: Cause | None = None
        self._has_ended = False

    def call(self, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        try:
            value = function(self._task, *args, **kwargs)
        except _Stop:
            if self._cause is None:  # it is meant for a task that has called this one
                raise
        except Exception:
            if self._cause is None or self._task.request.is_eager:  # a test should reveal it
                raise
            logger.exception("Error while task %s was being interrupted", self._task.name)
        finally:
            self._has_ended = True
        if self._cause is not None:  # even if the task has caught `_Stop`, it has not finished
            raise Interrupted(self._cause)
        return value

    @property
    def progress(self) -> Any:
        return json.loads((self._gate.uncommitted() or self._last).value)

    def checkpoint(self, checkpoint: Checkpoint) -> None:
        if self._cause is not None:
            raise _Stop
        self._gate.offer(checkpoint)

    def _save(self, checkpoint: Checkpoint) -> None:
        if self._has_ended:  # the transaction was opened outside of the task's function
            return
        flush_block(self._task.app)
        self._last, self._cause = checkpoint, self._store.save(checkpoint)
        if self._cause is not None:
            raise _Stop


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
    return Checkpoint(
        value=data.decode(), done=_amount("done", done), total=_amount("total", total)
    )


def _amount(name: str, value: Any) -> float | None:
    if value is None:
        return None
    if not (isinstance(value, Real | Decimal) and 0 <= (amount := float(value)) <= _AMOUNT_MAX):
        raise InvalidArgument(f"{name} is {value!r}; it must be a number from 0 to {_AMOUNT_MAX}")
    return int(amount) if amount.is_integer() else amount
