"""Singleton tasks, which use a cluster lock to limit concurrent runs per key.

If the lock is busy when a task is delivered, the `on_running` option determines what happens:

    "wait"     the task is republished with a countdown
    "skip"     the task is marked as REVOKED immediately
    "reject"   the task is rejected, which dead-letters it

A task is always republished if the lock is held by a crashed run of the same task.

The lock is held while the task's function runs, and the task can pass its fencing token to services
that check tokens (`docs/guides/locks.md`). If the process dies, the lock is released when its lease
expires.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final, NoReturn

from celery import Task, states
from celery.exceptions import Ignore, Reject, TaskRevokedError
from kombu import Queue
from kombu.exceptions import OperationalError

from broker.client import LockView
from broker.client.cache.memoized import Key, name_of_call
from broker.client.locks.lock import Lock
from broker.client.scopes import scoped_name
from broker.client.session.checks import truncate_with_hash
from broker.errors import (
    ConfigError,
    LockError,
    LockLost,
    LockTimeout,
    PreconditionFailed,
    Refused,
    ResourceExhausted,
    Unavailable,
)
from broker.wire.locks import VerifyLock
from broker.wire.redaction import MASK
from broker.wire.secret_locks import SECRET_NOTE, is_secret
from broker.wire.unique import RESENT, UNIQUE
from kombu_transport.app.unique import names_in_key
from kombu_transport.config.options import SILENCE_GRACE_S, limits_reconnecting
from kombu_transport.envelope import DEDUPLICATION_ID
from kombu_transport.errors import is_permanent
from kombu_transport.message import QUEUE_PROPERTY
from kombu_transport.publishing.argument_policy import task_policy
from kombu_transport.publishing.secret_values import mask_values
from kombu_transport.reconnection import wait_until_stopping
from kombu_transport.runtime.locks import get_app_link, get_lock_client
from kombu_transport.runtime.tenants import scope_of_call
from kombu_transport.runtime.thread_state import as_current_task
from kombu_transport.worker.recording.ignored_results import is_result_ignored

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


def _describe(task: Any, lock: Lock) -> str:
    return f"lock {MASK if task.request.get(_IS_SECRET) else lock.name} in domain {lock.domain}"


@contextmanager
def _hiding_secret_name(request: Any) -> Iterator[None]:
    """Mask the name in lock errors, because the client applies only the default secret names."""
    try:
        yield
    except LockError as error:
        if request.get(_IS_SECRET):
            for each in (error, error.__context__):
                if isinstance(each, LockError):
                    each.args = (str(each).replace(repr(each.name), repr(MASK)),)
        raise


# --- Acquiring the lock and applying `singleton_on_running` ---
#
# If the lock cannot be acquired, the outcome depends on the cause:
#
# - An earlier run of this task holds the lock: the task is republished.
# - Another task holds the lock: the task is republished, skipped or rejected, as configured.
# - The cluster has reached its lock limit: the task is republished.
# - The cluster is unavailable: the task waits. If the worker shuts down meanwhile, the task is
#   requeued with `acks_late`, and otherwise fails.
#
# A task is republished with the same id and a countdown before its current message is acknowledged.
# A task must never be skipped because of its own earlier run, or it would be lost whenever its
# worker crashes. To detect that case, the lock's note starts with the holder's task id.


logger = logging.getLogger(__name__)

TRIES_HEADER: Final = "x-singleton-tries"
"""Header that counts how many times the task has been republished to wait for its lock."""

ACQUIRE_ATTEMPTS: Final = 5
"""Maximum number of attempts to acquire a task's lock in one run.

Another attempt is needed only if a busy lock is released before its holder can be looked up.
"""


def acquire_or_abort(task: Any, lock: Lock, began: float) -> bool:
    """Acquire the task's lock, or raise the Celery exception that aborts this run.

    Return False if the cluster is unavailable, and the caller should try again with a new lock.
    """
    try:
        view = _acquire(task, lock)
    except Unavailable as error:
        if _pause_in_outage(began):
            return False
        if task.acks_late:
            # The task has not run yet, so it is safe to have it redelivered once the broker is
            # reachable again.
            raise Reject(f"cannot acquire this task's lock: {error}", requeue=True) from error
        raise
    except ResourceExhausted as error:
        _republish(task, str(error))
    request = task.request
    if view is None:
        if request.headers and TRIES_HEADER in request.headers:
            # Reset the count so that a retry starts from 0.
            request.headers = {k: v for k, v in request.headers.items() if k != TRIES_HEADER}
        return True
    holders = [one.note for one in view.holders]
    who = f"{_describe(task, lock)} is held by {', '.join(holders) or 'another task'}"
    if any(note.partition(" ")[0] == request.id for note in holders):
        _republish(task, f"an earlier run of this task still holds the lock: {who}")
    if max(view.limit, 1) != task.singleton_limit:
        # Workers running an older version of the task may use a different limit, which must not
        # cause a task to be skipped.
        _republish(task, f"{who}, with a limit of {max(view.limit, 1)}")
    return ON_RUNNING[task.singleton_on_running](task, who)


def _pause_in_outage(began: float) -> bool:
    """Sleep until the next attempt and return True, unless a stopping worker has waited enough."""
    time.sleep(seconds := wait_until_stopping(began, SILENCE_GRACE_S))
    return seconds > 0


def _release_after_success(app: Any, lock: Lock) -> None:
    """Release the lock. Raise `LockLost` if another task may have held it during the run."""
    token = lock.token
    try:
        lock.check()
    except LockLost:
        # Verify first, because a release leaves no trace of the grant.
        if not _is_uncontested(app, lock, token):
            raise
        with suppress(LockLost, Unavailable):
            release_lock(lock, None)
        return
    try:
        release_lock(lock, None)
    except (LockLost, Unavailable) as error:
        # The lease was valid throughout the run, so only an operator can have ended the hold.
        if isinstance(error, LockLost) and error._is_broken:
            raise


def _is_uncontested(app: Any, lock: Lock, token: int) -> bool:
    began = time.monotonic()
    while True:
        try:
            client = get_lock_client(app)
            return bool(
                client.call(lambda seq: VerifyLock(seq, lock.domain, lock.name, token), None)
            )
        except Refused:  # a rolling upgrade is in progress
            return False
        except Unavailable:
            if not _pause_in_outage(began):
                return False


def release_lock(lock: Lock, error: BaseException | None) -> None:
    """Release the lock if it is held.

    Raises `LockLost` if the lock was lost while the task ran, unless the task itself raised an
    exception, which is passed as `error`.
    """
    if lock.token:
        lock.__exit__(type(error) if error is not None else None, error, None)


def _acquire(task: Any, lock: Lock) -> LockView | None:
    """Try to acquire the lock. Return None on success, otherwise the lock's current state."""
    for look in range(ACQUIRE_ATTEMPTS):
        try:
            lock.acquire() if look == 0 else lock.acquire(0)
            return None
        except PreconditionFailed:
            pass  # the current holders use a different limit
        except LockTimeout:
            pass
        view = get_lock_client(task.app).locks.show(lock.name, lock.domain)
        if view is not None and (view.held or view.waiting):
            return view
    return _republish(task, f"{_describe(task, lock)} has not been granted yet")


def _republish(task: Any, why: str) -> NoReturn:
    request = task.request
    tries = request.get(TRIES_HEADER) or 0
    most = task.singleton_countdown_max
    pause = min(task.singleton_countdown * 2.0 ** min(tries, 30), most)
    headers = {**request.as_execution_options()["headers"], TRIES_HEADER: tries + 1}
    # The same task is being republished, so the broker must not deduplicate it.
    headers.pop(DEDUPLICATION_ID, None)
    if UNIQUE in headers:
        headers[RESENT] = True
    again = task.signature_from_request(
        request, countdown=pause, retries=request.retries, headers=headers
    )
    if name := (request.properties or {}).get(QUEUE_PROPERTY):
        # Bypass the original exchange, which may copy the task to several queues on every attempt.
        queue = name if name in task.app.amqp.queues else Queue(name, no_declare=True)
        again.set(queue=queue, exchange="", exchange_type="direct", routing_key=name)
    try:
        again.apply_async(add_to_parent=False)
    except OperationalError as error:
        if is_permanent(error):
            raise
        raise Reject(
            f"cannot republish this task to run it later: {error}", requeue=True
        ) from error
    logger.info("Task %s[%s] will try again in %g s: %s", task.name, request.id, pause, why)
    raise Ignore(why)


def _skip(task: Any, why: str) -> NoReturn:
    request = task.request
    # Unlike `mark_as_revoked`, this also gives the rest of the chain a final state.
    task.backend.mark_as_failure(
        request.id,
        TaskRevokedError(f"skipped: {why}"),
        request=request,
        store_result=not is_result_ignored(task),
        call_errbacks=False,
        state=states.REVOKED,
    )
    logger.info("Task %s[%s] skipped: %s", task.name, request.id, why)
    raise Ignore(why)


def _reject(task: Any, why: str) -> NoReturn:
    raise Reject(f"this task is already running: {why}", requeue=False)


ON_RUNNING: Final[dict[str, Callable[[Any, str], NoReturn]]] = {
    "wait": _republish,
    "skip": _skip,
    "reject": _reject,
}


NOTE_BYTES_MAX = 240
_LOCK = "singleton_lock"
"""Name of the request attribute that stores the lock."""
_IS_SECRET = "singleton_hides_key"


class SingletonTask(Task):
    """Base class for singleton tasks: `@app.task(base=SingletonTask, singleton_key="user")`.

    A task that is called directly or applied eagerly runs without a lock.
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
            return object.__new__(_combined(cls, app.Task))
        return object.__new__(cls)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        request = self.request
        run = self._wrapped_call()
        if request.called_directly or request.is_eager or request.get(_LOCK) is not None:
            return run(*args, **kwargs)
        result = self._call_with_lock(partial(run, *args, **kwargs), args, kwargs)
        if not inspect.iscoroutine(result):
            return result
        later: Any = self._await_with_lock(result, request, args, kwargs)
        later.__qualname__ = result.__qualname__
        return later

    async def _await_with_lock(self, body: Any, request: Any, args: Any, kwargs: Any) -> Any:
        """Take the lock again for a body that a pool such as celery-aio-pool runs afterward."""
        loop = asyncio.get_running_loop()

        def wait_for_body() -> Any:
            return asyncio.run_coroutine_threadsafe(body, loop).result()

        locked = as_current_task(self, request)(self._call_with_lock)
        try:
            return await asyncio.to_thread(locked, wait_for_body, args, kwargs)
        finally:
            if inspect.getcoroutinestate(body) == inspect.CORO_CREATED:  # the lock was busy
                body.close()

    def _call_with_lock(self, call: Callable[[], Any], args: Any, kwargs: Any) -> Any:
        request = self.request
        lock, began = self._singleton_lock(args, kwargs), time.monotonic()
        try:
            while not acquire_or_abort(self, lock, began):
                lock = self._singleton_lock(args, kwargs)  # its client may have failed
            setattr(request, _LOCK, lock.latest())  # a coroutine can check it in another thread
            result = call()
            with _hiding_secret_name(request):
                _release_after_success(self.app, lock)
        except BaseException as error:
            # A time limit can interrupt any statement above, and the lock must still be released.
            release_lock(lock, error)
            raise
        finally:
            setattr(request, _LOCK, None)
        return result

    @property
    def lock_token(self) -> int:
        """Fencing token of the running task's lock, or 0. Later holders get higher tokens."""
        lock: Lock | None = self.request.get(_LOCK)
        return 0 if lock is None else lock.token

    def check_lock(self) -> int:
        """Return the fencing token, or raise `LockLost` if the lock may no longer be held.

        The check does not block. Call it before each external side effect.
        """
        lock: Lock | None = self.request.get(_LOCK)
        with _hiding_secret_name(self.request):
            return 0 if lock is None else lock.check()

    def _singleton_lock(self, args: Any, kwargs: Any) -> Lock:
        name = key_of(self.singleton_key, self.run, args, kwargs)
        request = self.request
        note = f"{request.id} {request.hostname}".encode()[:NOTE_BYTES_MAX].decode(
            "utf-8", "ignore"
        )
        if _reveals_arguments(self, name, args, kwargs):
            setattr(request, _IS_SECRET, True)
            note += SECRET_NOTE
        if not self.singleton_across_tenants:
            scope = scope_of_call(self.app, request.headers or {})
            name = scoped_name(name, scope, LOCK_NAME_BYTES_MAX)
        link = get_app_link(self.app, "locks")
        link.serves_tasks = not limits_reconnecting(self.app.conf.broker_transport_options)
        client = link.client()
        how: dict[str, Any] = {
            "ttl": self.singleton_ttl,
            "wait": self.singleton_wait,
            "domain": truncate_name(self.singleton_name or self.name),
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


def _combined(first: type, second: type) -> Any:
    attributes = {"__module__": first.__module__, "__doc__": first.__doc__}
    return type(first.__name__, (first, second), attributes)


def singleton(
    task: Callable[..., Callable[..., Any]],
    *,
    key: Key = None,
    on_running: str = "wait",
    limit: int = 1,
    name: str = "",
    wait: float = 0.0,
    countdown: float = 1.0,
    countdown_max: float = 30.0,
    ttl: float = 10.0,
    across_tenants: bool = False,
    base: type[Task] | None = None,
    **options: Any,
) -> Callable[[Callable[..., Any]], Any]:
    """Return a decorator that defines a singleton task.

    Use `@singleton(app.task, key="user", on_running="skip")` in place of `@app.task`. The arguments
    from `key` to `across_tenants` set the `singleton_*` attributes of `SingletonTask`.

    Args:
        task: `app.task` or `shared_task`.
        base: The task's base class, instead of the application's.
        **options: Additional arguments for `task`.

    Raises:
        ConfigError: A singleton option is invalid.
    """
    base = base or SingletonTask
    return task(
        base=base if issubclass(base, SingletonTask) else _combined(SingletonTask, base),
        singleton_key=key,
        singleton_on_running=on_running,
        singleton_limit=limit,
        singleton_name=name,
        singleton_wait=wait,
        singleton_countdown=countdown,
        singleton_countdown_max=countdown_max,
        singleton_ttl=ttl,
        singleton_across_tenants=across_tenants,
        **options,
    )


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
