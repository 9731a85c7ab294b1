"""Tasks that run one at a time for each key, or up to a limit, under a lock of the cluster.

    a worker gets the task --lock is free--> runs, the lease is renewed --ends--> lock released
          |
          +--busy-- on_running = "wait"    the broker delivers it again later
          |                      "skip"    it ends at once, as REVOKED
          |                      "reject"  it is rejected: a dead letter
          +--an earlier run of the same task, whose worker died, has the lock: always later

The lock is held while the task's function runs. The task can pass the lock's token to services that
check tokens (`docs/locks.md`). If the process dies, the lock is free when its lease has expired.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NoReturn

from celery import Task
from celery.exceptions import Ignore, Reject
from kombu.exceptions import OperationalError

from broker.client import LockView
from broker.client.cache.memoized import Key, name_of_call
from broker.client.locks.lock import Lock
from broker.client.session.checks import bounded
from broker.errors import (
    ConfigError,
    LockTimeout,
    PreconditionFailed,
    ResourceExhausted,
    Unavailable,
)
from kombu_transport.app.locks import locks_of
from kombu_transport.envelope import DEDUPLICATION_ID

# --- The name of a task's lock ---
#
# `broker.client.cache.cache` creates it from the task's arguments. A long name is cut and ends
# in its SHA-256.


BYTES_MAX = 240
"""Longest name of a lock. The cluster's limit is 256 by default."""


def key_of(
    key: Key, run: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> str:
    """Return the name of the lock for one call of `run`; see `name_of_call`."""
    return short(name_of_call("singleton_key", key, run, args, kwargs))


def short(name: str) -> str:
    """Return a valid name for a lock or a domain. A long name is cut and ends in a hash."""
    return bounded(name, BYTES_MAX)


# --- Acquiring the lock, or ending the task as `singleton_on_running` says ---
#
#     acquire --granted--> runs
#        |
#        +-- busy -- by an earlier run of this very task --> put back
#        |        \- otherwise ---------------------------> wait: put back; skip; reject
#        +-- the cluster has no room for one more lock ----> put back
#        +-- the cluster does not answer ------------------> requeued, or the error
#
# To put a task back means to publish it again with the same id and a countdown, before this message
# is acknowledged. A task must never be skipped because of its own earlier run. Otherwise it would
# be lost whenever its worker dies. The note of a lock begins with the id of the task that holds it.


logger = logging.getLogger(__name__)

TRIES: Final = "x-singleton-tries"
"""Header that counts how often this task was put back."""

LOOKS: Final = 5
"""Number of attempts if a lock was busy, but has no holder when we ask who holds it."""


def take(task: Any, lock: Lock) -> None:
    """Acquire the lock, or raise the exception that makes Celery end the task."""
    try:
        view = _acquire(task, lock)
    except Unavailable as error:
        if task.acks_late:
            # The task has not run yet. The broker will deliver it to another worker when it can be
            # reached again.
            raise Reject(f"cannot get the lock of this task: {error}", requeue=True) from error
        raise
    except ResourceExhausted as error:
        _put_back(task, str(error))
    request = task.request
    if view is None:
        if request.headers and TRIES in request.headers:
            # A retry must begin with a count of 0.
            request.headers = {k: v for k, v in request.headers.items() if k != TRIES}
        return
    holders = [one.note for one in view.holders]
    who = (
        f"lock {view.name} of domain {view.domain} is held by "
        f"{', '.join(holders) or 'another task'}"
    )
    if any(note.partition(" ")[0] == request.id for note in holders):
        _put_back(task, f"an earlier run of this task still holds the lock: {who}")
    if max(view.limit, 1) != task.singleton_limit:
        # Workers with an older version of the task may use another limit. No task may be skipped
        # because of that.
        _put_back(task, f"{who}, with a limit of {max(view.limit, 1)}")
    ON_RUNNING[task.singleton_on_running](task, who)


def give_back(lock: Lock, error: BaseException | None) -> None:
    """Release the lock, if it is held. Raise `LockLost` if it was lost while the task ran, unless
    `error` is set."""
    if lock.token:
        lock.__exit__(type(error) if error is not None else None, error, None)


def _acquire(task: Any, lock: Lock) -> LockView | None:
    """Acquire the lock. Return None if that succeeded, otherwise a view of its holders."""
    for look in range(LOOKS):
        try:
            lock.acquire() if look == 0 else lock.acquire(0)
            return None
        except PreconditionFailed:
            pass  # others use it with another limit
        except LockTimeout:
            pass
        view = locks_of(task.app).locks.show(lock.name, lock.domain)
        if view is not None and (view.held or view.waiting):
            return view
    return _put_back(task, f"lock {lock.name} of domain {lock.domain} is not granted yet")


def _put_back(task: Any, why: str) -> NoReturn:
    request = task.request
    tries = request.get(TRIES) or 0
    most = task.singleton_countdown_max
    pause = min(task.singleton_countdown * 2.0 ** min(tries, 30), most)
    headers = {**request.as_execution_options()["headers"], TRIES: tries + 1}
    # This is the same task, so the broker must not drop it as a duplicate.
    headers.pop(DEDUPLICATION_ID, None)
    again = task.signature_from_request(
        request, countdown=pause, retries=request.retries, headers=headers
    )
    try:
        again.apply_async(add_to_parent=False)
    except OperationalError as error:
        raise Reject(
            f"this task must wait, but cannot be published again: {error}", requeue=True
        ) from error
    logger.info("Task %s[%s] tries again in %g s: %s", task.name, request.id, pause, why)
    raise Ignore(why)


def _skip(task: Any, why: str) -> NoReturn:
    request = task.request
    ignored = bool(request.ignore_result or task.ignore_result)
    # Programs that wait for the result, or for its chord, must be told.
    task.backend.mark_as_revoked(request.id, f"skipped: {why}", request, not ignored)
    logger.info("Task %s[%s] skipped: %s", task.name, request.id, why)
    raise Ignore(why)


def _reject(task: Any, why: str) -> NoReturn:
    raise Reject(f"this task is running already: {why}", requeue=False)


ON_RUNNING: Final[dict[str, Callable[[Any, str], NoReturn]]] = {
    "wait": _put_back,
    "skip": _skip,
    "reject": _reject,
}


NOTE_BYTES_MAX = 240
_LOCK = "singleton_lock"
"""The attribute of the request that holds the lock."""


class SingletonTask(Task):
    """Base class of singleton tasks: `@app.task(base=SingletonTask, singleton_key="user")`.

    A task that is called as a function, or applied eagerly, runs without a lock.
    """

    abstract = True

    singleton_key: Key = None
    """The arguments that form the key: a name, several names, or a function of the arguments that
    returns a string. () means one key for the whole task, None all arguments."""

    singleton_name: str = ""
    """The domain of the locks. Tasks with the same domain share their locks. "" means the name of
    the task."""

    singleton_limit: int = 1
    """How many tasks may run at a time for one key. It must be the same in all tasks that share the
    lock."""

    singleton_on_running: str = "wait"
    """What happens to a task if the lock is busy: wait, skip or reject."""

    singleton_wait: float = 0.0
    """Seconds that a task first waits for the lock in the worker's slot, in order of arrival."""

    singleton_countdown: float = 1.0
    """Seconds until the broker delivers a waiting task again. The time doubles after each attempt
    ..."""

    singleton_countdown_max: float = 30.0
    """... up to this limit."""

    singleton_ttl: float = 10.0
    """Seconds until the lock of a dead worker is free. The lease is renewed while the task runs."""

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        key = cls.__dict__.get("singleton_key")
        if callable(key) and not isinstance(key, staticmethod):
            cls.singleton_key = staticmethod(key)
        _check(cls)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        request = self.request
        run = self._inner()
        if request.called_directly or request.is_eager or request.get(_LOCK) is not None:
            return run(*args, **kwargs)
        lock = self._singleton_lock(args, kwargs)
        try:
            take(self, lock)
            setattr(request, _LOCK, lock)
            result = run(*args, **kwargs)
            give_back(lock, None)
        except BaseException as error:
            # This also catches a time limit that strikes at any place here, so that the lock is
            # always released.
            give_back(lock, error)
            raise
        finally:
            setattr(request, _LOCK, None)
        return result

    @property
    def lock_token(self) -> int:
        """The token of the running task's lock; 0 if there is none. A later holder of the same lock
        has a higher token."""
        lock: Lock | None = self.request.get(_LOCK)
        return 0 if lock is None else lock.token

    def check_lock(self) -> int:
        """Return the token if the lock is certainly held now. Otherwise raise `LockLost`.

        This does not wait. Call it before every change outside of the task.
        """
        lock: Lock | None = self.request.get(_LOCK)
        return 0 if lock is None else lock.check()

    def _singleton_lock(self, args: Any, kwargs: Any) -> Lock:
        name = key_of(self.singleton_key, self.run, args, kwargs)
        request = self.request
        note = f"{request.id} {request.hostname}".encode()[:NOTE_BYTES_MAX].decode(
            "utf-8", "ignore"
        )
        client = locks_of(self.app)
        how: dict[str, Any] = {
            "ttl": self.singleton_ttl,
            "wait": self.singleton_wait,
            "domain": short(self.singleton_name or self.name),
            "note": note,
            # Otherwise the next task could be skipped because of one that has ended.
            "confirm": True,
        }
        if self.singleton_limit == 1:
            return client.lock(name, **how)
        return client.semaphore(name, self.singleton_limit, **how)

    def _inner(self) -> Callable[..., Any]:
        """Return the function to run: the task's own, or the `__call__` of another base class."""
        kinds = type(self).__mro__
        for kind in kinds[kinds.index(SingletonTask) + 1 :]:
            if kind is Task:
                break
            if "__call__" in vars(kind):
                return vars(kind)["__call__"].__get__(self)  # type: ignore[no-any-return]
        return self.run  # type: ignore[no-any-return]


def singleton(
    task: Callable[..., Any],
    *,
    key: Key = None,
    on_running: str = "wait",
    limit: int = 1,
    name: str = "",
    wait: float = 0.0,
    countdown: float = 1.0,
    countdown_max: float = 30.0,
    ttl: float = 10.0,
    base: type[SingletonTask] = SingletonTask,
    **options: Any,
) -> Any:
    """Define a singleton task: `@singleton(app.task, key="user", on_running="skip")` replaces
    `@app.task`.

    task: `app.task` or `shared_task`. options: the arguments of that function. The other arguments
    are the attributes of `SingletonTask`. Raise `ConfigError` if one is wrong.
    """
    return task(
        base=base,
        singleton_key=key,
        singleton_on_running=on_running,
        singleton_limit=limit,
        singleton_name=name,
        singleton_wait=wait,
        singleton_countdown=countdown,
        singleton_countdown_max=countdown_max,
        singleton_ttl=ttl,
        **options,
    )


def _check(kind: type[SingletonTask]) -> None:
    key: object = kind.singleton_key
    names = isinstance(key, list | tuple) and all(isinstance(one, str) for one in key)
    if not (key is None or isinstance(key, str) or callable(key) or names):
        raise ConfigError(
            f"singleton_key is {key!r}; it must be names of arguments, a function, or None"
        )
    if kind.singleton_on_running not in ON_RUNNING:
        known = ", ".join(ON_RUNNING)
        raise ConfigError(
            f"singleton_on_running is {kind.singleton_on_running!r}; it must be one of {known}"
        )
    limit: object = kind.singleton_limit
    if isinstance(limit, bool) or not isinstance(limit, int) or limit < 1:
        raise ConfigError(f"singleton_limit is {limit!r}; it must be a whole number, 1 or more")
    for name, low in (
        ("singleton_wait", 0.0),
        ("singleton_countdown", 0.1),
        ("singleton_countdown_max", 0.1),
        ("singleton_ttl", 0.5),
    ):
        value: object = getattr(kind, name)
        if isinstance(value, bool) or not isinstance(value, int | float) or not value >= low:
            raise ConfigError(
                f"{name} is {value!r}; it must be a number of seconds, {low:g} or more"
            )
