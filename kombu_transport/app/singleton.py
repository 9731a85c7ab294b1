"""Singleton tasks, which use a cluster lock to limit concurrent runs per key.

If the lock is busy when a task is delivered, the `on_running` option determines what happens:

    "wait"     the task is republished with a countdown
    "skip"     the task is marked as REVOKED immediately
    "reject"   the task is rejected, which dead-letters it

A task is always republished if the lock is held by a crashed run of the same task. Any other call
in a worker, as from `chunks`, waits for the lock, unless the holder itself makes it.

The lock is held while the task's function runs, and the task can pass its fencing token to services
that check tokens (`docs/guides/locks.md`). If the process dies, the lock is released when its lease
expires.
"""

import asyncio
import inspect
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial, wraps
from typing import Any, cast

from celery import Task, signals
from celery._state import get_current_worker_task

import kombu_transport.require_broker  # noqa: F401
from broker.client.cache.memoized import Key, name_of_call, names_in_key
from broker.client.locks.lock import Lock
from broker.client.scopes import scoped_name
from broker.client.session.checks import truncate_with_hash
from broker.errors import (
    ConfigError,
)
from broker.system.native_threads import thread_ids
from broker.text.redaction import MASK
from broker.wire.secret_locks import SECRET_NOTE, is_secret
from kombu_transport.app.singleton_locks import (
    ON_RUNNING,
    acquire_in_slot,
    acquire_or_abort,
    hiding_name,
    release_after_success,
    release_lock,
)
from kombu_transport.app.task_types import Arguments, DecoratedTask, Result
from kombu_transport.config.options import limits_reconnecting
from kombu_transport.publishing.argument_policy import task_policy
from kombu_transport.publishing.secret_values import mask_values
from kombu_transport.runtime.async_runs import Process
from kombu_transport.runtime.locks import get_app_link
from kombu_transport.runtime.task_threads import acts_for_task
from kombu_transport.runtime.tenants import delivered_scope, scope_of_call
from kombu_transport.runtime.thread_parents import HAS_ENDED, HOLDS, current_holds
from kombu_transport.runtime.thread_state import as_current_task
from kombu_transport.runtime.which_broker import is_raftmq_app
from kombu_transport.worker.deploys.checkpoints import stop_if_canceled
from kombu_transport.worker.deploys.signatures import DECLARED_RUN, arguments_as_sent, declared_run

# --- Lock names ---
#
# `name_of_call` derives the name from the task's arguments. Long names are truncated
# and suffixed with their SHA-256 hash.


LOCK_NAME_BYTES_MAX = 240
"""Maximum length of a lock name in bytes. The cluster's default limit is 256."""


def key_of(
    key: Key, run: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> str:
    """Return the lock name for one call of a task, derived from the arguments selected by `key`."""
    return truncate_name(name_of_call("singleton_key", key, run, args, kwargs))


def truncate_name(name: str) -> str:
    """Return a valid lock or domain name, truncating a long name and appending a hash."""
    return truncate_with_hash(name, LOCK_NAME_BYTES_MAX)


def _reveals_arguments(task: Any, name: str, args: Any, kwargs: Any) -> bool:
    """Return whether a lock name contains arguments that the task's policy hides."""
    policy = task_policy(task)
    return (
        (not policy.keeps_arguments and name != "()")
        or is_secret(task.name, name, names=policy.names)
        or mask_values(name, policy.secrets_in(args, kwargs)) != name
    )


NOTE_BYTES_MAX = 240


@dataclass(eq=False)
class _Hold:
    """One call of a singleton task, as the calls that it makes see it."""

    task: Any
    request: Any
    place: tuple[str, str]  #: the lock's domain and name
    is_secret: bool
    lock: Lock | None = None  #: None once the call has ended
    is_in_function: bool = False  #: False while only the `__call__` methods of base classes run


def _open_holds() -> list[_Hold]:
    """Return the calls on whose behalf this code runs, the innermost first."""
    return [each for each in reversed(current_holds()) if each.lock is not None]


class _Process:
    is_worker = False  #: a test's worker runs in a thread, and does not count


def _note_worker(sender: Any, **_: object) -> None:
    command_line = sys.modules.get("celery.apps.worker")
    _Process.is_worker |= command_line is not None and isinstance(sender, command_line.Worker)


signals.worker_init.connect(_note_worker)


class SingletonTask(DecoratedTask[Arguments, Result]):
    """Base class for singleton tasks: `@app.task(base=SingletonTask, singleton_key="user")`.

    In a worker, a direct or eager call waits for the lock. Elsewhere, it runs without one.
    """

    abstract = True

    singleton_key: Key = None
    """Arguments that form the lock key: an argument name, a sequence of names, or a function that
    takes the task's arguments and returns a string. `()` uses one key for all calls, and None uses
    all arguments.
    """

    singleton_name: str = ""
    """Lock domain, by default the task name. Tasks in the same domain share their locks."""

    singleton_across_tenants: bool = False
    """Whether all tenants share the locks, instead of each schema or `raftmq_scope` its own."""

    singleton_limit: int = 1
    """Maximum number of concurrent runs per key. Tasks that share a lock must use the same
    limit.
    """

    singleton_on_running: str = "wait"
    """Action to take when the lock is busy: "wait", "skip" or "reject"."""

    singleton_wait: float = 0.0
    """Seconds to wait for the lock before it counts as busy. Waiting occupies a worker slot."""

    singleton_countdown: float = 1.0
    """Seconds until a waiting task is redelivered. The delay doubles after each attempt."""

    singleton_countdown_max: float = 30.0
    """Upper limit for the redelivery delay, in seconds."""

    singleton_ttl: float = 10.0
    """Seconds until a crashed worker's lock expires. The lease is renewed while the task runs."""

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        key = cls.__dict__.get("singleton_key")
        if callable(key) and not isinstance(key, staticmethod):
            cls.singleton_key = staticmethod(key)
        _validate_options(cls)

    def __new__(cls, *_args: Any, **_kwargs: Any) -> Any:
        # Celery uses `base` instead of the application's task class, which adds, for example,
        # Flask's context. The application of a shared task is not known before this point.
        if cls.__bases__ == (SingletonTask,) and (app := vars(cls).get("app")) is not None:
            cls = combine_bases(cls, app.Task)
        task = object.__new__(cls)
        if not inspect.isdatadescriptor(inspect.getattr_static(cls, "run")):
            task.run = _locking_run(task)
        return task

    def __call__(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
        call: Callable[..., Result] = self._wrapped_call()
        if inspect.iscoroutinefunction(declared_run(self)) and not self._is_delivered():
            return call(*args, **kwargs)  # `run` takes the lock when its coroutine is awaited
        return cast(Result, self._call(call, args, kwargs))

    def _call(self, call: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        request, is_delivered = self.request, self._is_delivered()
        in_worker = _Process.is_worker or acts_for_task()
        if not (is_delivered or (in_worker and is_raftmq_app(self.app))):
            return call(*args, **kwargs)
        locked = partial(self._call_with_lock, args=args, kwargs=kwargs, is_delivered=is_delivered)
        if inspect.iscoroutinefunction(declared_run(self)) and not is_delivered:
            result = call(*args, **kwargs)  # nothing runs yet, so there is no need to block a loop
        else:
            result = locked(partial(call, *args, **kwargs))
        if not inspect.iscoroutine(result):
            return result
        later: Any = self._await_with_lock(result, as_current_task(self, request)(locked))
        later.__qualname__ = result.__qualname__
        return later

    def _is_delivered(self) -> bool:
        """Return whether a call that starts now is the one for which a message was delivered."""
        request = self.request
        if request.called_directly or request.is_eager or hasattr(request, HAS_ENDED):
            return False
        if self.request_stack.top is None:  # a custom pool may leave its last request in place
            active = getattr(sys.modules.get("celery.worker.state"), "active_requests", ())
            if all(each.id != request.id for each in active):
                return False
        return self._own_hold() is None

    def _entering_hold(self) -> _Hold | None:
        """Return the call of this task that has its lock, but has yet to enter the function."""
        hold = next(iter(_open_holds()), None)
        return hold if hold and hold.task is self and not hold.is_in_function else None

    async def _await_with_lock(self, body: Any, locked: Callable[..., Any]) -> Any:
        """Take the lock again for a body that a custom pool awaits afterward."""
        loop = asyncio.get_running_loop()

        def wait_for_body() -> Any:
            _open_holds()[0].is_in_function = True
            return asyncio.run_coroutine_threadsafe(body, loop).result()

        try:
            return await asyncio.to_thread(locked, wait_for_body)
        finally:
            if inspect.getcoroutinestate(body) == inspect.CORO_CREATED:  # the lock was busy
                body.close()

    def _call_with_lock(
        self, call: Callable[[], Any], *, args: Any, kwargs: Any, is_delivered: bool
    ) -> Any:
        hold = self._new_hold(args, kwargs, is_delivered)
        outer = next((each.lock for each in _open_holds() if each.place == hold.place), None)
        token = HOLDS.set((*current_holds(), hold))
        try:
            if outer is None:
                return self._call_as_holder(hold, call, is_delivered)
            hold.lock = outer
            return call()
        finally:
            hold.lock = hold.request = None  # threads can outlive the call
            HOLDS.reset(token)

    def _call_as_holder(self, hold: _Hold, call: Callable[[], Any], is_delivered: bool) -> Any:
        if Process.thread == thread_ids()[0]:
            raise ConfigError(
                f"a coroutine cannot call singleton task {self.name} directly or eagerly, because "
                "waiting for the lock blocks the event loop. Await `run_sync(task, ...)` from "
                "raftmq.aio"
            )
        shown = MASK if hold.is_secret else hold.place[1]
        acquire = partial(acquire_or_abort, shown_name=shown) if is_delivered else acquire_in_slot
        lock, began = self._singleton_lock(hold), time.monotonic()
        try:
            with hiding_name(hold.is_secret):
                while not acquire(self, lock, began):
                    lock = self._singleton_lock(hold)  # its client may have failed
            hold.lock = lock.latest()  # a coroutine can check it in another thread
            if is_delivered:
                stop_if_canceled(self.app, hold.request)
            result = call()
            with hiding_name(hold.is_secret):
                release_after_success(self.app, lock)
        except BaseException as error:
            # A time limit can interrupt any statement above, and the lock must still be released.
            release_lock(lock, error)
            raise
        return result

    @property
    def lock_token(self) -> int:
        """Fencing token of the running task's lock, or 0. Later holders get higher tokens."""
        hold = self._own_hold()
        return 0 if hold is None or hold.lock is None else hold.lock.token

    def check_lock(self) -> int:
        """Return the fencing token, or raise `LockLost` if the lock may no longer be held.

        The check does not block. Call it before each external side effect.
        """
        if (hold := self._own_hold()) is None or (lock := hold.lock) is None:
            return 0
        with hiding_name(hold.is_secret):
            return lock.check()

    def _own_hold(self) -> _Hold | None:
        return next((each for each in _open_holds() if each.task is self), None)

    def _new_hold(self, args: Any, kwargs: Any, is_delivered: bool) -> _Hold:
        args, kwargs = arguments_as_sent(self, args, kwargs)
        name = key_of(self.singleton_key, declared_run(self), args, kwargs)
        is_secret = _reveals_arguments(self, name, args, kwargs)
        if not self.singleton_across_tenants:
            # A call that the task makes has its request too, but may be for another tenant.
            is_nested = any(each.request is self.request for each in _open_holds())
            headers = {} if is_nested else self.request.headers or {}
            scope = (delivered_scope if is_delivered else scope_of_call)(self.app, headers)
            name = scoped_name(name, scope, LOCK_NAME_BYTES_MAX)
        domain = truncate_name(self.singleton_name or self.name)
        return _Hold(self, self.request, (domain, name), is_secret)

    def _singleton_lock(self, hold: _Hold) -> Lock:
        domain, name = hold.place
        request = (get_current_worker_task() or self).request
        note = f"{request.id} {request.hostname}".encode()[:NOTE_BYTES_MAX].decode(
            "utf-8", "ignore"
        )
        if hold.is_secret:
            note += SECRET_NOTE
        link = get_app_link(self.app, "locks")
        link.serves_tasks = not limits_reconnecting(self.app.conf.broker_transport_options)
        client = link.client()
        how: dict[str, Any] = {
            "ttl": self.singleton_ttl,
            "wait": self.singleton_wait,
            "domain": domain,
            "note": note,
            # Wait for the release to be confirmed, or the next task could be skipped because of a
            # run that has already finished.
            "confirm": True,
        }
        if self.singleton_limit == 1:
            return client.lock(name, **how)
        return client.semaphore(name, self.singleton_limit, **how)

    def _wrapped_call(self) -> Callable[..., Any]:
        """Return the callable to run: another base class's `__call__`, or else `run`."""
        kinds = type(self).__mro__
        for kind in kinds[kinds.index(SingletonTask) + 1 :]:
            if kind is Task:
                break
            if "__call__" in vars(kind):
                return vars(kind)["__call__"].__get__(self)  # type: ignore[no-any-return]
        return self.run  # type: ignore[no-any-return]


def _locking_run(task: SingletonTask) -> Callable[..., Any]:
    """Return the function that replaces a task's `run`, which applications call too."""

    def call_function(*args: Any, **kwargs: Any) -> Any:
        if (hold := task._entering_hold()) is not None:
            hold.is_in_function = True
        run = inspect.getattr_static(type(task), "run")  # an annotation can still replace it
        bound = run.__get__(task, type(task)) if hasattr(type(run), "__get__") else run
        return bound(*args, **kwargs)

    @wraps(declared := task.run)
    def run(*args: Any, **kwargs: Any) -> Any:
        if task._entering_hold() is not None:
            return call_function(*args, **kwargs)
        return task._call(call_function, args, kwargs)

    vars(run).pop("__signature__", None)  # that of an unbound function, which includes `self`
    vars(run)[DECLARED_RUN] = declared
    if inspect.iscoroutinefunction(declared):
        inspect.markcoroutinefunction(run)
    return run


def combine_bases(first: type, second: type) -> Any:
    attributes = {"__module__": first.__module__, "__doc__": first.__doc__}
    return type(first.__name__, (first, second), attributes)


def _validate_options(kind: type[SingletonTask]) -> None:
    names_in_key("singleton_key", kind.singleton_key)
    if kind.singleton_on_running not in ON_RUNNING:
        known = ", ".join(ON_RUNNING)
        raise ConfigError(
            f"singleton_on_running is {kind.singleton_on_running!r}; it must be one of {known}"
        )
    if type(shared := kind.singleton_across_tenants) is not bool:
        raise ConfigError(f"singleton_across_tenants is {shared!r}; it must be True or False")
    limit: object = kind.singleton_limit
    if isinstance(limit, bool) or not isinstance(limit, int) or limit < 1:
        raise ConfigError(f"singleton_limit is {limit!r}; it must be an integer of at least 1")
    for name, low in (
        ("singleton_wait", 0.0),
        ("singleton_countdown", 0.1),
        ("singleton_countdown_max", 0.1),
        ("singleton_ttl", 0.5),
    ):
        value: object = getattr(kind, name)
        if isinstance(value, bool) or not isinstance(value, int | float) or not value >= low:
            raise ConfigError(
                f"{name} is {value!r}; it must be a number of seconds, at least {low:g}"
            )
