"""Acquires and releases the lock of a singleton task.

If a delivered task cannot acquire its lock, the outcome depends on the cause:

- An earlier run of this task holds the lock: the task is republished.
- Another task holds the lock: the task is republished, skipped or rejected, as configured.
- The cluster has reached its lock limit: the task is republished.
- The cluster is unavailable: the task waits. If the worker shuts down meanwhile, the task is
  requeued with `acks_late`, and otherwise fails.

A task is republished with the same id and a countdown before its current message is acknowledged.
A task must never be skipped because of its own earlier run, or it would be lost whenever its
worker crashes. To detect that case, the lock's note starts with the holder's task id.

Any other call has no message to republish, so it waits for the lock in its caller's slot.
"""

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, NoReturn

from celery import states
from celery.exceptions import Ignore, Reject, TaskRevokedError
from kombu import Queue
from kombu.exceptions import OperationalError

from broker.client import LockView
from broker.client.locks.lock import Lock
from broker.errors import (
    LockError,
    LockLost,
    LockTimeout,
    PreconditionFailed,
    ResourceExhausted,
    Unavailable,
)
from broker.text.redaction import MASK
from broker.wire.locks import VerifyLock
from broker.wire.unique import RESENT, UNIQUE
from kombu_transport.config.options import SILENCE_GRACE_S
from kombu_transport.envelope import DEDUPLICATION_ID
from kombu_transport.errors import is_permanent
from kombu_transport.message import QUEUE_PROPERTY
from kombu_transport.reconnection import wait_until_stopping
from kombu_transport.runtime.locks import get_lock_client
from kombu_transport.worker.recording.ignored_results import is_result_ignored

logger = logging.getLogger(__name__)

TRIES_HEADER: Final = "x-singleton-tries"
"""Header that counts how many times the task has been republished to wait for its lock."""

ACQUIRE_ATTEMPTS: Final = 5
"""Maximum number of attempts to acquire a task's lock in one run.

Another attempt is needed only if a busy lock is released before its holder can be looked up.
"""


@contextmanager
def hiding_name(is_secret: bool) -> Iterator[None]:
    """Mask the name in lock errors, because the client applies only the default secret names."""
    try:
        yield
    except LockError as error:
        if is_secret:
            for each in (error, error.__context__):
                if isinstance(each, LockError):
                    each.args = (str(each).replace(repr(each.name), repr(MASK)),)
        raise


def acquire_in_slot(task: Any, lock: Lock, began: float) -> bool:
    """Wait for the lock of a call that has no message. Return like `acquire_or_abort`."""
    try:
        lock.acquire(None)
    except Unavailable:
        if not _pause_in_outage(began):
            raise
        return False
    except PreconditionFailed, ResourceExhausted:  # holders with another limit, or too many locks
        time.sleep(task.singleton_countdown)
        return False
    return True


def acquire_or_abort(task: Any, lock: Lock, began: float, shown_name: str) -> bool:
    """Acquire the task's lock, or raise the Celery exception that aborts this run.

    Return False if the cluster is unavailable, and the caller should try again with a new lock.
    """
    described = f"lock {shown_name} in domain {lock.domain}"
    try:
        view = _acquire(task, lock, described)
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
    who = f"{described} is held by {', '.join(holders) or 'another task'}"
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


def release_after_success(app: Any, lock: Lock) -> None:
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


def _acquire(task: Any, lock: Lock, described: str) -> LockView | None:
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
    return _republish(task, f"{described} has not been granted yet")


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
