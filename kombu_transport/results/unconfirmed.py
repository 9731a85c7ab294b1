"""Tracks result writes that a worker has sent but the cluster has not yet confirmed.

A pending write ends in one of these ways:

- It is confirmed, and any follow-up work (`go_on`) runs.
- It is rejected, and `on_refusal` is called.
- Its session ends or the cluster is full, and it is resent until the retries are exhausted.

The worker runs its next task in the meantime. Responses are handled by the client's I/O thread, so
other threads block only when a limit is reached or the worker shuts down.
"""

import logging
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from celery import Celery, Task, states
from celery._state import get_current_worker_task
from celery.app.routes import MapRoute
from celery.exceptions import BackendStoreError
from celery.signals import before_task_publish, worker_process_shutdown, worker_shutdown

from broker.client.results import Asked
from broker.client.session.calls import Call
from broker.client.session.waiting import Platform
from broker.errors import Refused, StorageFull, Unavailable
from broker.system.at_exit import at_exit
from broker.system.background import reporting_failure
from broker.system.native_threads import after_fork
from broker.system.native_threads import lock as native_lock
from kombu_transport.errors import ResultsUnavailable
from kombu_transport.results.receivers import has_result_receivers
from kombu_transport.results.states import to_store_error
from kombu_transport.runtime.link import SharedClient
from kombu_transport.runtime.progress import is_current_run, reset_progress_after_fork
from kombu_transport.runtime.tenants import scope_function
from kombu_transport.runtime.thread_state import renewed_connections
from kombu_transport.worker.deploys.signatures import application_method
from kombu_transport.worker.recording.pending_results import WriteOutcome, mark, result_slot

logger = logging.getLogger(__name__)

UNCONFIRMED_MAX = 200
"""Maximum number of unconfirmed operations. At the limit, a new one waits for the oldest."""

UNCONFIRMED_BYTES_MAX = 16 << 20
"""Maximum total size of unconfirmed values in bytes. A larger value is sent on its own."""

EXIT_S = 5.0
"""Seconds to wait for confirms at exit, in a non-worker process or during a cold shutdown."""

DEFERRED_POLL_S = 1.0
"""Seconds between a waiting thread's checks for deferred work.

Work is deferred when no new thread can be started to run it.
"""

GOES_AHEAD = "raftmq_goes_ahead"
"""The request attribute of a run that has succeeded, and need not wait for its result or part."""

Act = Callable[[Any], Any]
OnRefusal = Callable[[BackendStoreError], None]
FollowUp = Callable[[Any], "Callable[[], None] | None"]


def may_skip_confirm(request: Any, state: str) -> bool:
    """Return whether a worker may take its next task before this task state is confirmed.

    Only the worker that runs the task may continue. A late acknowledgment must wait until the
    result is durable, which the main process ensures for runs that it has given a slot. Failures
    are always stored synchronously, because errbacks run after them. A success is also stored
    synchronously if the application has handlers that run after it, because they may prompt other
    processes to read the result, or if another thread would send its chord body or errbacks without
    the state that the application's hooks read, such as the current tenant.
    """
    if state != states.SUCCESS or not is_current_run(request):
        return False
    task = get_current_worker_task()
    if task.acks_late and result_slot(request) is None:
        return False
    if (request.chord or request.errbacks) and _has_sending_hooks(task.app):
        return False
    return not (has_result_receivers(task) or _has_handler(type(task)))


def _has_handler(kind: Any) -> bool:
    return kind.on_success is not Task.on_success or kind.after_return is not Task.after_return


def _has_sending_hooks(app: Any) -> bool:
    if "_raftmq_hooks" not in vars(app):  # a worker's tasks and routers do not change
        vars(app)["_raftmq_hooks"] = (
            type(app).send_task is not Celery.send_task
            or not all(isinstance(each, MapRoute) for each in app.amqp.routes)
            or any(
                application_method(type(task), name) is not getattr(Task, name)
                for task in app.tasks.values()
                for name in ("delay", "apply_async")
            )
        )
    return bool(vars(app)["_raftmq_hooks"] or before_task_publish.receivers or scope_function(app))


class PendingWrite(Call):
    """A pending write. It is done once its response and any follow-up work have been handled."""

    __slots__ = ("_owner", "act", "asked", "go_on", "key", "on_refusal", "place", "size")

    def __init__(
        self,
        owner: UnconfirmedWrites,
        key: str,
        size: int,
        act: Act,
        on_refusal: OnRefusal | None = None,
        go_on: FollowUp | None = None,
        place: int | None = None,
    ) -> None:
        super().__init__()
        self._owner, self.key, self.size, self.act = owner, key, size, act
        self.on_refusal, self.go_on = on_refusal, go_on
        self.asked: Asked[Any] | None = None
        self.place = place  #: the task's slot in shared memory

    def subscribe_to_response(self, asked: Asked[Any]) -> None:
        """Arrange for the client's I/O thread to call `set` when the response arrives."""
        self.asked = asked
        asked.waiters.append(self)
        if asked.is_done():
            try:
                asked.waiters.remove(self)
            except ValueError:
                return  # the I/O thread will call `set`
            self.set()

    def set(self) -> None:
        """Handle the response. This runs in the client's I/O thread and must not block."""
        asked = self.asked
        assert asked is not None
        if asked.error is None:
            self._owner.on_confirmed(self, asked.answer)
        elif isinstance(asked.error, Refused) and not isinstance(asked.error, StorageFull):
            self.on_rejected(asked.error)
        else:
            self.on_lost()

    def on_rejected(self, error: Refused) -> None:
        self._owner.on_rejected(self, error)

    def on_lost(self) -> None:
        self._owner.on_lost(self)


class UnconfirmedWrites:
    """The unconfirmed writes of one result backend in this process."""

    def __init__(self, link: SharedClient, ensured: Callable[..., Any]) -> None:
        """Create the tracker. `ensured` runs an operation synchronously under the retry policy."""
        self._link, self._ensured = link, ensured
        self._reset()
        _all.add(self)

    def _reset(self) -> None:
        """Reset all state. After a fork, pending writes belong to the parent."""
        self._pending: dict[PendingWrite, None] = {}
        self._bytes = 0
        self._lost: deque[PendingWrite] = deque()
        self._waits_for_space = True
        self._retry_lock = native_lock()
        self._counting = native_lock()
        self._deferred_work: deque[Callable[[], None]] = (
            deque()
        )  #: work for the next waiting thread
        self._platform: Platform | None = None
        self._start: Callable[[Callable[[], None]], None] | None = None

    def __len__(self) -> int:
        return len(self._pending)

    # --- called by worker threads ---------------------------------------------------------

    def send(
        self,
        key: str,
        size: int,
        ask: Callable[[Any], Asked[Any]],
        act: Act,
        *,
        on_refusal: OnRefusal | None,
        go_on: FollowUp | None = None,
    ) -> None:
        """Start an idempotent operation, and retry it until it is confirmed or rejected.

        Args:
            key: The key that the operation writes, for `settle_keys`.
            size: The size of the value in bytes.
            ask: Starts the operation asynchronously.
            act: Runs the operation synchronously. Used for retries.
            on_refusal: Called in another thread if the cluster rejects the operation. A
                client-side rejection is raised directly instead. With None, the worker's main
                process fails the task.
            go_on: Takes the response and returns follow-up work, or None. Must not block.
        """
        task = get_current_worker_task()
        slot = None if task is None else result_slot(task.request)
        self.start(PendingWrite(self, key, size, act, on_refusal, go_on, slot), ask)

    def start(self, sent: PendingWrite, ask: Callable[[Any], Asked[Any]]) -> None:
        """Start a write, as soon as the limits allow."""
        if self._platform is None:
            platform = Platform()
            self._start = platform.background_runner("raftmq-results")
            self._platform = platform  # assign last, because other threads check this attribute
        while self._is_full(sent.size):
            self._wait_for(list(self._pending)[:1])
        try:
            self._count(sent, 1)
            sent.subscribe_to_response(ask(self._link.client().results))
        except Unavailable:
            sent.on_lost()
        except Refused as error:
            self._finish(sent)
            raise to_store_error(error) from error
        except BaseException:  # a soft time limit can interrupt any step
            self._finish(sent)
            raise

    def wait_until_sent(self) -> None:
        """Wait until all pending writes have left this process.

        After that, a crash cannot lose a write that the node has received. If there is no session,
        wait until the writes have been stored through a new one.
        """
        if not self._pending:
            return
        try:
            self._link.client().results.wait_until_sent()
        except Unavailable:
            self.settle()
        if self._lost:
            self.settle()

    def settle(self, timeout: float | None = None) -> None:
        """Wait until all currently pending operations are done."""
        self._wait_for(list(self._pending), timeout)

    def settle_keys(self, keys: Iterable[str]) -> None:
        """Wait until the pending operations on the given keys are done."""
        if self._pending:
            wanted = set(keys)
            self._wait_for([sent for sent in list(self._pending) if sent.key in wanted])

    def _wait_for(self, some: list[PendingWrite], timeout: float | None = None) -> None:
        ends = None if timeout is None else time.monotonic() + timeout
        for sent in some:
            assert self._platform is not None
            waiter = self._platform.waiter()
            sent.waiters.append(waiter)
            if ends is not None and not sent.is_done():
                waiter.wait(max(0.0, ends - time.monotonic()))
            while ends is None and not sent.is_done():
                try:
                    work = self._deferred_work.popleft()
                except IndexError:
                    waiter.wait(DEFERRED_POLL_S)
                else:
                    work()

    def _is_full(self, size: int) -> bool:
        under_way = self._pending
        return len(under_way) >= UNCONFIRMED_MAX or (
            bool(under_way) and self._bytes + size > UNCONFIRMED_BYTES_MAX
        )

    # --- response handlers, called in any thread ------------------------------------------

    def on_confirmed(self, sent: PendingWrite, value: Any) -> None:
        """Handle a confirmed operation and start its follow-up work, if any."""
        try:
            rest = None if sent.go_on is None else sent.go_on(value)
        except Exception:
            self._finish(sent, WriteOutcome.UNKNOWN)
            raise
        if rest is None:
            self._finish(sent)
        else:
            self._run(sent, rest)

    def on_rejected(self, sent: PendingWrite, error: Refused) -> None:
        """Handle a rejected operation by running its `on_refusal` callback."""
        self._reject(sent, to_store_error(error))

    def _reject(self, sent: PendingWrite, error: BackendStoreError) -> None:
        if sent.on_refusal is None:
            logger.error("cannot store %s: %s", sent.key, error)
            self._finish(sent, WriteOutcome.REJECTED)
        else:
            self._run(sent, partial(sent.on_refusal, error))

    def on_lost(self, sent: PendingWrite) -> None:
        """Schedule a retry of an operation that failed due to a lost session or a full cluster."""
        self._lost.append(sent)
        if not self._retry_lock.locked():
            self._spawn(self._retry_lost)

    def _run(self, sent: PendingWrite, work: Callable[[], None]) -> None:
        sent.key = ""  # Clear the key, or follow-up work that reads it would wait for itself.

        def run() -> None:
            outcome = WriteOutcome.UNKNOWN
            try:
                work()
                outcome = WriteOutcome.STORED
            except Exception:
                logger.exception("error while handling the response to a result write")
            finally:
                self._finish(sent, outcome)

        self._spawn(run)

    def _spawn(self, run: Callable[[], None]) -> None:
        """Call `run` in a new thread or greenlet."""
        assert self._start is not None
        try:
            self._start(renewed_connections(reuse=False)(run))
        except RuntimeError:  # cannot start a thread, for example at interpreter shutdown
            self._deferred_work.append(run)

    def _retry_lost(self) -> None:
        """Retry the lost operations one at a time, in order."""
        # Recheck after each release, because another thread may have failed to get the lock.
        while self._lost and self._retry_lock.acquire(blocking=False):
            try:
                self._waits_for_space = True
                while self._lost:
                    with reporting_failure("raftmq-results"):
                        self._retry(self._lost[0])
            finally:
                self._retry_lock.release()

    def _retry(self, sent: PendingWrite) -> None:
        try:
            value = self._ensured(sent.act, may_wait=self._waits_for_space)
        except (ResultsUnavailable, RuntimeError) as error:  # RuntimeError: cannot start a thread
            # The remaining operations have waited just as long, so give up on them too.
            while self._lost:
                lost = self._lost.popleft()
                logger.critical("a result was lost: %s: %s", lost.key, error)
                self._finish(lost, WriteOutcome.UNKNOWN)
        except BackendStoreError as error:
            if isinstance(error.__cause__, StorageFull):
                self._waits_for_space = False  # the others have already waited just as long
            self._lost.popleft()
            self._reject(sent, error)
        except Exception:  # `settle` would otherwise wait for this write forever
            self._finish(self._lost.popleft(), WriteOutcome.UNKNOWN)
            raise
        else:
            self._lost.popleft()
            self.on_confirmed(sent, value)

    def _finish(self, sent: PendingWrite, outcome: WriteOutcome = WriteOutcome.STORED) -> None:
        self._count(sent, -1, outcome)
        sent.resolve(outcome)

    def _count(
        self, sent: PendingWrite, by: int, outcome: WriteOutcome = WriteOutcome.STORED
    ) -> None:
        with self._counting:
            if by > 0:
                self._pending[sent] = None
            elif sent in self._pending:
                del self._pending[sent]
            else:
                return
            self._bytes += by * sent.size
        with _marking:
            mark(sent.place, by, outcome)


# --- shutdown and fork ---

_marking = native_lock()
"""Lock for the shared-memory marks of unconfirmed results, which all pool threads update."""
_all: weakref.WeakSet[UnconfirmedWrites] = weakref.WeakSet()


def settle_all(**_: Any) -> None:
    """Wait until every pending result in this process has been stored or abandoned."""
    for unconfirmed in list(_all):
        unconfirmed.settle()


# Pool processes exit without running `atexit` functions.
worker_process_shutdown.connect(settle_all, weak=False)
worker_shutdown.connect(settle_all, weak=False)


@at_exit
def _at_exit() -> None:
    """Wait briefly for unconfirmed results before the sessions close, as in a cold shutdown."""
    for unconfirmed in list(_all):
        unconfirmed.settle(EXIT_S)
        if len(unconfirmed):
            logger.critical("%s results may be lost: no node has confirmed them", len(unconfirmed))


def _after_fork() -> None:
    global _marking
    _marking = native_lock()
    for unconfirmed in list(_all):
        unconfirmed._reset()


after_fork(_after_fork)
after_fork(reset_progress_after_fork)
