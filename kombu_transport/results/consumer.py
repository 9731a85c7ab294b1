"""The result consumer, which receives results from the cluster and wakes the waiting threads.

`consume_from` watches (subscribes to) a task's result, and `cancel_for` stops watching it. The
cluster sends the current value and every later change, and `_dispatch_state` passes each value to
the task's `AsyncResult` objects.

One of the waiting threads reads on behalf of all. Under gevent and eventlet, Celery's drainer
greenlet does the reading.

The consumer tracks the watched keys and watches them again on a new client if the session is lost.
The cluster then sends their current values, so no result is missed.
"""

import logging
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager, suppress
from itertools import cycle
from math import ceil
from typing import Any, Protocol
from weakref import WeakValueDictionary

from celery import states
from celery.backends.asynchronous import BaseResultConsumer, Drainer
from kombu.utils.compat import detect_environment
from vine import barrier

from broker.client import Client
from broker.errors import RaftMQError, Refused
from broker.system.native_threads import after_fork
from broker.system.native_threads import lock as native_lock
from kombu_transport.errors import ResultsUnavailable, is_permanent
from kombu_transport.results.removed_tasks import RemovedTaskCheck, unfinished_ids
from kombu_transport.results.states import StateListener, StoredState, to_store_error
from kombu_transport.results.timeouts import timeout_error
from kombu_transport.runtime.link import (
    DAY_S,
    SharedClient,
    is_background_thread_at_exit,
    is_exiting,
)

# --- Pending results by task id ---
#
# An `AsyncResult` stays in the registry until its final state arrives, or until it is forgotten or
# garbage-collected.
#
# The registry holds a strong reference only to results with callbacks, because a waiting thread has
# its own reference. `release_callbacks` marks a result as having no callbacks.
#
# `remove` can run anywhere: in a thread that must not block, or in the middle of an `add` in the
# same thread if the garbage collector calls an AsyncResult's `__del__`. It therefore never waits
# for the lock. If the lock is busy, its holder performs the removal.


class PendingResults:
    """A registry of pending results by task id, with strong (`concrete`) and `weak` references.

    Both maps store a dictionary of results, keyed by `id()`, for each task id. Celery's backends
    have similar maps (`_pending_results`), but their format varies between Celery versions.
    """

    def __init__(
        self, concrete: dict[Any, Any], weak: dict[Any, Any], on_idle: Callable[[Any], None]
    ) -> None:
        """Create the registry. `on_idle` must not block.

        `on_idle` is called with a task id when the last result for that task is removed.
        """
        self.concrete, self.weak, self._on_idle = concrete, weak, on_idle
        self._removals: deque[tuple[Any, int]] = deque()
        self._lock = native_lock()

    def add(self, result: Any, *, weak: bool) -> bool:
        """Register a result and return whether it was new.

        If `weak` is false, an existing weak reference is upgraded to a strong one.
        """
        with self._lock:
            self._apply_removals()
            added = not any(one is result for one in self.for_task(result.id))
            if not weak:
                self.concrete.setdefault(result.id, {})[id(result)] = result
                self._drop(self.weak, result)
            elif added:
                self.weak.setdefault(result.id, WeakValueDictionary())[id(result)] = result
        self._process_removals()
        return added

    def release_callbacks(self, result: Any) -> None:
        """Downgrade a result to a weak reference. It still receives state updates."""
        if result.id not in self.concrete:
            return
        with self._lock:
            self._apply_removals()
            if id(result) in self.concrete.get(result.id, ()):
                # Add before removing, so that other threads can always find the result.
                self.weak.setdefault(result.id, WeakValueDictionary())[id(result)] = result
                self._drop(self.concrete, result)
        self._process_removals()

    def remove(self, result: Any) -> None:
        """Remove a result if it is registered. Never blocks."""
        if result.id in self.concrete or result.id in self.weak:
            self._removals.append((result.id, id(result)))
            self._process_removals()

    def for_task(self, task_id: Any) -> list[Any]:
        """Return the `AsyncResult` objects that are waiting for a task."""
        found = list(self.concrete.get(task_id, {}).values())
        weak = self.weak.get(task_id)
        if weak is not None:
            found += [one for one in list(weak.values()) if not any(one is each for each in found)]
        return found

    def reset_after_fork(self) -> None:
        """Replace the lock after a fork, because a thread in the parent may have held it."""
        self._lock = native_lock()

    @staticmethod
    def _drop(results: dict[Any, Any], result: Any) -> None:
        waiters = results.get(result.id)
        if waiters is not None:
            waiters.pop(id(result), None)
            if not waiters:
                del results[result.id]

    def _process_removals(self) -> None:
        # Recheck after each release, because another thread may have failed to get the lock.
        while self._removals and self._lock.acquire(blocking=False):
            try:
                self._apply_removals()
            finally:
                self._lock.release()

    def _apply_removals(self) -> None:
        leaving = self._removals
        while leaving:
            task_id, number = leaving.popleft()
            left = False
            for results in (self.concrete, self.weak):
                waiters = results.get(task_id)
                if waiters is None:
                    continue
                waiters.pop(number, None)
                if waiters:
                    left = True
                else:
                    results.pop(task_id, None)
            if not left:
                self._on_idle(task_id)


# --- Sharing the reader role ---
#
# One waiting thread reads for all. The others sleep until their result arrives or until the reader
# leaves and one of them must take over. No thread polls.


INTERVAL_S = 1.0
"""Seconds between calls to `on_interval`."""

PARENTS_PER_INTERVAL = 2000
"""Average number of a task's parents that may be polled per interval while a caller waits."""


class _Sleeper:
    """A thread that is waiting for its result while another thread reads from the cluster."""

    __slots__ = ("promise", "wake")

    def __init__(self, promise: Any) -> None:
        self.promise = promise
        self.wake = threading.Event()


class Reader(Protocol):
    """The subset of `ResultConsumer` that a drainer depends on."""

    backend: Any

    def drain_events(self, timeout: float | None = None, patience: float | None = None) -> None:
        """Read the next results. `patience` is the timeout in seconds for opening a session."""


class ThreadDrainer(Drainer):
    """A drainer in which one waiting thread reads results on behalf of all."""

    def __init__(self, result_consumer: Reader) -> None:
        super().__init__(result_consumer)
        self._reading = threading.Lock()
        self._sleepers: dict[int, _Sleeper] = {}

    def drain_events_until(
        self,
        p: Any,
        timeout: float | None = None,
        interval: float = INTERVAL_S,
        on_interval: Callable[..., Any] | None = None,
        wait: Any = None,
    ) -> Iterator[None]:
        """Wait until the promise `p` is fulfilled.

        Raises `TimeoutError` after `timeout` seconds, or `ResultsUnavailable` if the cluster stays
        unreachable until the retries are exhausted.
        """
        try:
            yield from self._drain_until(p, timeout, interval, on_interval)
        finally:
            # This thread may have been woken to become the reader, so hand that role on.
            if self._sleepers and not self._reading.locked():
                self._wake()

    def _drain_until(
        self,
        p: Any,
        timeout: float | None,
        interval: float,
        on_interval: Callable[..., Any] | None,
    ) -> Iterator[None]:
        now = time.monotonic()
        ends = None if timeout is None else now + timeout
        ticks = now + interval
        lost = 0
        while not p.ready:
            now = time.monotonic()
            if is_background_thread_at_exit():
                # The process is exiting, so do not open a new session or report the error.
                time.sleep(DAY_S if ends is None else max(0.0, ends - now))
                raise TimeoutError("the process is exiting")
            if ends is not None and now >= ends:
                raise TimeoutError("timed out waiting for a result")
            until = ticks if ends is None else min(ticks, ends)
            try:
                self._step(p, max(0.0, until - now), None if ends is None else ends - now)
                lost = 0
            except TimeoutError:
                lost = 0
            except ResultsUnavailable as error:
                if is_background_thread_at_exit():
                    continue
                lost += 1
                pause = self.result_consumer.backend.pause_s(error, lost)
                if ends is not None:
                    pause = min(pause, max(0.0, ends - time.monotonic()))
                time.sleep(pause)
            yield
            now = time.monotonic()
            if now >= ticks:
                ticks = now + interval
                if on_interval is not None:
                    on_interval()

    def _step(self, promise: Any, timeout: float, patience: float | None) -> None:
        """Read results, or wait for the current reader, for up to `timeout` seconds.

        Opening a session, if one is needed, may take up to `patience` seconds.
        """
        # Register as a sleeper before trying the lock, so that the thread that releases the lock is
        # sure to see this one.
        sleeper = _Sleeper(promise)
        self._sleepers[id(sleeper)] = sleeper
        try:
            if self._reading.acquire(blocking=False):
                try:
                    del self._sleepers[id(sleeper)]
                    if not promise.ready:
                        self.result_consumer.drain_events(timeout, patience)
                finally:
                    self._reading.release()
                    self._wake()
            elif not promise.ready:
                sleeper.wake.wait(timeout)
        finally:
            self._sleepers.pop(id(sleeper), None)

    def _wake(self) -> None:
        """Wake the threads whose results have arrived, and one more to become the next reader."""
        reader: _Sleeper | None = None
        for sleeper in list(self._sleepers.values()):
            if sleeper.promise.ready:
                sleeper.wake.set()
            else:
                reader = sleeper
        if reader is not None:
            reader.wake.set()


logger = logging.getLogger(__name__)

EVENTS_PER_READ = 256
"""Maximum number of values read before the waiting threads check their results."""

STALE_MAX = 100
"""Number of unneeded result subscriptions to collect before canceling them in one request."""

RETRY_DELAY_S = 1.0
"""Seconds that the drainer greenlet waits before it retries after an error."""

OPEN_TIMEOUT_MIN_S = 1.0
"""Minimum timeout in seconds for opening a session. Without it, a caller that uses very short
timeouts would never connect.
"""


class ReadingBackend(Protocol):
    """The subset of `RaftMQBackend` that a result consumer depends on."""

    _polled: Any
    link: SharedClient
    app: Any
    accept: Any
    retry_policy: dict[str, Any]
    task_keyprefix: Any
    ResultConsumer: Any
    _pending_results: Any
    _pending_messages: Any

    def get_key_for_task(self, task_id: Any, key: Any = "") -> Any:
        """Return the key for a task's result."""

    def _strip_prefix(self, key: Any) -> Any: ...


class ResultConsumer(BaseResultConsumer):
    """A result reader shared by all compatible backends in a process. See `shared_consumer`."""

    backend: ReadingBackend
    drainer: Drainer

    def __init__(self, backend: ReadingBackend, *args: Any) -> None:
        super().__init__(backend, *args)
        self.waiting = PendingResults({}, {}, on_idle=self.cancel_for)
        self.failed_at = 0.0
        """Monotonic time at which the most recent task failure arrived."""
        self.finished_at = 0.0
        """Monotonic time at which a final state was most recently received or read."""
        self._arrivals: dict[int, tuple[Container[Any], deque[Any]]] = {}
        self._listeners: list[StateListener] = []
        self._unregistered: dict[int, dict[str, list[Any]]] = {}  #: see `_unregistered_among`
        #: The watched keys. The value is True if a result has arrived since the key was last
        #: requested.
        self._watched: dict[str, bool] = {}
        self._stale: dict[str, None] = {}  #: still watched but no longer needed
        self._watch_requests: deque[tuple[bool, list[Any]]] = deque()
        self._lock = native_lock()  #: protects `_watched`, `_stale` and `_watch_requests`
        self._watcher: Any = None
        self._watcher_client: Client | None = None
        self._watcher_lock = native_lock()
        #: The drainer greenlet's last permanent error and its time, for the waiting greenlets.
        self._rejection: tuple[float, Refused] | None = None
        _consumers.add(self)
        if type(self.drainer) is Drainer:
            self.drainer = ThreadDrainer(self)

    @property
    def is_threaded(self) -> bool:
        """Whether the waiting threads do the reading, rather than a drainer greenlet."""
        return isinstance(self.drainer, ThreadDrainer)

    # --- watches --------------------------------------------------------------------------

    def start(self, initial_task_id: Any, **kwargs: Any) -> None:
        self.consume_from(initial_task_id)

    def consume_from(self, task_id: Any) -> None:
        """Subscribe to a task's result without blocking. The waiting thread opens the session."""
        self.consume_from_all([task_id])

    def watch_callbacks(self, result: Any, *, weak: bool) -> None:
        """Intercept the result's next `then` call to find out which kind of callback is added.

        An application callback must run even if the application drops its reference to the result.
        The barrier of a result set needs no such guarantee: Celery creates barriers in every
        process that sends chords, and never waits for them.
        """
        forms: dict[str, Any] = result.on_ready.__dict__
        if weak:
            forms.pop("then", None)
            return
        known: Callable[[], Any] = weakref.ref(result)

        def then(callback: Any, on_error: Any = None) -> Any:
            result = known()
            result.on_ready.__dict__.pop("then", None)
            if isinstance(callback, barrier):
                self.waiting.release_callbacks(result)
            else:
                self.consume_from(result.id)
            return result.on_ready.then(callback, on_error)

        forms["then"] = then

    def consume_from_all(self, task_ids: list[Any]) -> None:
        """Watch the results of several tasks."""
        if task_ids:
            # Compute the keys here so that errors reach the caller, not whichever thread processes
            # the request.
            keys = [self.backend.get_key_for_task(task_id) for task_id in task_ids]
            self._watch_requests.append((True, keys))
            self._process_watch_requests()

    def cancel_for(self, task_id: Any) -> None:
        """Stop watching a result, unless another thread is waiting for it.

        Never blocks, because the garbage collector may call this method in any thread.
        """
        if self._watch_requests or self.backend.get_key_for_task(task_id) in self._watched:
            self._watch_requests.append((False, [task_id]))
            self._process_watch_requests()

    def _process_watch_requests(self) -> None:
        # As in `PendingResults`, the thread that holds the lock processes all requests in order.
        while self._watch_requests and self._lock.acquire(blocking=False):
            try:
                while self._watch_requests:
                    wanted, names = self._watch_requests.popleft()
                    (self._watch if wanted else self._unwatch)(names)
            finally:
                self._lock.release()

    def _watch(self, wanted: list[str]) -> None:
        watched, stale = self._watched, self._stale
        # Request a watched key again if a value has already arrived. Only earlier callers saw that
        # value, and the cluster does not resend a final result on its own.
        keys = [key for key in dict.fromkeys(wanted) if watched.get(key, True)]
        watched.update(dict.fromkeys(keys, False))
        for key in keys:
            stale.pop(key, None)
        watcher = self._watcher
        if watcher is not None and keys:
            with suppress(RaftMQError):  # the reader will open a new session
                watcher.add(keys)

    def _unwatch(self, task_ids: list[Any]) -> None:
        for task_id in task_ids:
            key = self.backend.get_key_for_task(task_id)
            # Another thread may have started waiting in the meantime.
            if key in self._watched and not self._waiting_for(task_id):
                del self._watched[key]
                self._stale[key] = None
        # Cancel watches in batches. A stale watch is cheap, because final results do not change.
        if len(self._stale) >= STALE_MAX and self._watcher is not None:
            self._watcher.discard(list(self._stale))
            self._stale.clear()

    # --- reading --------------------------------------------------------------------------

    def drain_events(self, timeout: float | None = None, patience: float | None = None) -> None:
        """Wait for a value, then dispatch it and any other received values to their waiters.

        Args:
            timeout: Seconds to wait for a value.
            patience: Timeout in seconds for opening a session. None uses `connect_timeout`.

        Raises:
            TimeoutError: No value arrived in time.
            ResultsUnavailable: The cluster is unreachable (threads only). This is an `OSError`.
            BackendStoreError: The cluster rejected the request permanently (threads only).
        """
        try:
            watcher = self._live_watcher(patience)
            event = watcher.next(timeout)
            if event is None:
                raise TimeoutError("no result")
            self._handle_value(*event)
            # Dispatch each value before taking the next, because a final value is not resent.
            for _ in range(EVENTS_PER_READ - 1):
                event = watcher.next(0)
                if event is None:
                    break
                self._handle_value(*event)
        except RaftMQError as error:
            if isinstance(error, Refused):
                self._watcher = None  # the next watcher requests all keys again
                if is_permanent(error):
                    if self.is_threaded:
                        raise to_store_error(error) from error
                    self._rejection = time.monotonic(), error
            if self.is_threaded:
                raise ResultsUnavailable(f"cannot receive results: {error}") from error
            # This is Celery's shared drainer greenlet, which would log a traceback every second.
            if not is_exiting():
                logger.error("cannot receive results: %s; retrying in %g s", error, RETRY_DELAY_S)
            time.sleep(RETRY_DELAY_S)
            raise TimeoutError("no result") from error

    def _live_watcher(self, patience: float | None) -> Any:
        """Return the subscription to all watched results, recreating it if its session was lost."""
        client = self.backend.link.client()
        if self._watcher is not None and self._watcher_client is client:
            return self._watcher
        # Open the session before taking the lock, because opening can take seconds and switch
        # greenlets.
        client.open(None if patience is None else max(OPEN_TIMEOUT_MIN_S, patience))
        with self._watcher_lock:
            if self._watcher is None or self._watcher_client is not client:
                watcher = client.results.watcher()
                self._watcher, self._watcher_client = watcher, client
                # Read the keys only after publishing the new watcher. From here on, other threads
                # add their keys to it directly.
                self._stale.clear()
                keys = list(self._watched)
                if keys:
                    watcher.add(keys)
            return self._watcher

    def _handle_value(self, key: str, value: bytes | None) -> None:
        if value is not None and self._mark_received(key):
            self._dispatch_state(StoredState(self.backend._strip_prefix(key), value))

    def _mark_received(self, key: str) -> bool:
        """Record that a value has arrived, and return whether its key is watched.

        This must happen before the waiters are looked up, so that a thread that starts waiting
        later requests the value again.
        """
        with self._lock:
            watched = key in self._watched
            if watched:
                self._watched[key] = True
        self._process_watch_requests()  # process requests that were queued while the lock was held
        return watched

    def _dispatch_state(self, stored: StoredState) -> None:
        """Dispatch a task's state to its listeners and to all results that are waiting for it."""
        task_id, ready = stored.task_id, False
        for listener in list(self._listeners):
            listener.receive(stored)
        failed: Exception | None = None
        for result in self._waiting_for(task_id):
            meta = stored.decode_with(result.backend)
            if meta["status"] not in states.READY_STATES:
                continue
            ready, self.finished_at = True, time.monotonic()
            if meta["status"] in states.PROPAGATE_STATES:
                self.failed_at = time.monotonic()
            try:
                if result._cache is None:  # otherwise another thread has already set it
                    result._maybe_set_cache(meta)
            except Exception as error:  # noqa: BLE001 - from a callback; notify the rest first
                failed = failed or error
        self.cancel_for(task_id)
        if ready:
            for tasks, arrived in list(self._arrivals.values()):
                if task_id in tasks:
                    arrived.append(task_id)
        if failed is not None:
            raise failed

    def _waiting_for(self, task_id: Any) -> list[Any]:
        """Return all `AsyncResult` objects that are waiting for a task, registered or not."""
        found = self.waiting.for_task(task_id)
        for unregistered in list(self._unregistered.values()):
            found += unregistered.get(task_id, ())
        return found

    # --- waiting --------------------------------------------------------------------------

    def _wait_for_pending(
        self,
        result: Any,
        timeout: float | None = None,
        on_interval: Callable[..., Any] | None = None,
        on_message: Callable[[Any], None] | None = None,
        **kwargs: Any,
    ) -> Iterator[None]:
        """Wait until the result is ready, yielding periodically. Raises Celery's `TimeoutError`."""
        members, began = list(leaf_results(result)), time.monotonic()
        if on_interval is not None:
            on_interval = _ignore_unavailable(on_interval)
        on_tick = _throttle_parent_checks(result, on_interval)
        missing = [member for member in members if member._cache is None]
        if timeout == 0:  # no result can be pushed in time
            missing = [member for member in missing if not member.ready()]
        unregistered = self._unregistered_among(missing)
        listener = None if on_message is None else StateListener(members, on_message)
        # Register the results before requesting their values, so that no value is missed.
        if unregistered:
            self._unregistered[id(unregistered)] = unregistered
        if listener is not None:
            self._listeners.append(listener)
        try:
            self.consume_from_all([member.id for member in missing])
            if listener is not None:
                listener.report_cached_states()
            check_removed = vars(result).setdefault("_removed_check", RemovedTaskCheck())
            for _ in self.drain_events_until(_AllReady(members), timeout, on_tick):
                if self._rejection is not None and self._rejection[0] > began:
                    raise to_store_error(self._rejection[1])
                check_removed(self.backend, result)
                yield
            if listener is not None:
                listener.report_cached_states()
            if on_interval is not None and has_failed(result):
                on_interval()  # checks the parents, so that the earliest failure is raised
        except TimeoutError as error:
            self.backend._polled.check(self.backend, unfinished_ids(result))  # for the next poll
            raise timeout_error(self.backend, result, timeout) from error
        finally:
            if listener is not None:
                self._listeners.remove(listener)
            if unregistered:
                del self._unregistered[id(unregistered)]
                for task_id in unregistered:
                    self.cancel_for(task_id)
            for member in members:
                if member._cache is None and not has_callbacks(member):
                    self.waiting.release_callbacks(member)  # allow it to be garbage-collected

    def _unregistered_among(self, missing: list[Any]) -> dict[str, list[Any]]:
        """Return the results that are not registered with this consumer, grouped by task id.

        Such results either belong to a backend that uses different keys or a different session, or
        were added to their result set later.
        """
        unregistered: dict[str, list[Any]] = {}
        for member in missing:
            if not any(one is member for one in self.waiting.for_task(member.id)):
                unregistered.setdefault(str(member.id), []).append(member)
        return unregistered

    @contextmanager
    def arrivals(self, wanted: Container[Any]) -> Iterator[deque[Any]]:
        """Collect the ids of the `wanted` tasks whose results arrive during the `with` block."""
        entry = (wanted, deque[Any]())
        self._arrivals[id(entry)] = entry
        try:
            yield entry[1]
        finally:
            del self._arrivals[id(entry)]

    def on_after_fork(self) -> None:
        """Reset the consumer in a forked child without touching the parent's session."""
        self._watcher_lock = native_lock()
        self.waiting.reset_after_fork()
        if self._watcher is not None:
            _parents.append(self._watcher)
        self._watcher = self._watcher_client = None
        self._lock = native_lock()
        self._watched.clear()
        self._stale.clear()
        self._watch_requests.clear()
        self._listeners.clear()
        self._unregistered.clear()
        self._arrivals.clear()
        self.drainer = type(self.drainer)(self)


def shared_consumer(backend: ReadingBackend) -> ResultConsumer:
    """Return the consumer shared by all backends with the same session, keys and retry policy.

    If several threads need their first backend simultaneously, Celery creates one for each. Sharing
    the consumer lets a thread that reads through one backend receive results for the others.
    """
    kind = (
        *(backend.ResultConsumer, backend.link, backend.task_keyprefix),
        *(repr(sorted(backend.retry_policy.items())), detect_environment()),
    )
    consumer = _shared.get(kind)
    if consumer is None:
        made = backend.ResultConsumer(
            *(backend, backend.app, backend.accept),
            *(backend._pending_results, backend._pending_messages),
        )
        with _sharing:
            consumer = _shared.setdefault(kind, made)
    return consumer


_shared: weakref.WeakValueDictionary[Any, ResultConsumer] = weakref.WeakValueDictionary()
_sharing = native_lock()
_consumers: weakref.WeakSet[ResultConsumer] = weakref.WeakSet()
_parents: list[Any] = []  # the parent's watchers after a fork; never used or freed


def _after_fork() -> None:
    global _sharing
    _sharing = native_lock()
    for consumer in list(_consumers):
        consumer.on_after_fork()


after_fork(_after_fork)


def leaf_results(result: Any) -> Iterator[Any]:
    """Yield the individual task results in a result or an arbitrarily nested result set."""
    if hasattr(result, "_cache"):
        yield result
    else:
        for each in result.results:
            yield from leaf_results(each)


def has_callbacks(result: Any) -> bool:
    """Return whether a result has a callback other than the barrier of a result set."""
    listeners = result.on_ready.listeners
    return any(one is not None and not isinstance(one, barrier) for one in listeners)


class _AllReady:
    """A promise-like object that is ready once all of the given tasks are.

    Celery's own promise does not work for a restored group, or if the application has fulfilled it
    manually.
    """

    __slots__ = ("_at", "_members")

    def __init__(self, members: list[Any]) -> None:
        self._members, self._at = members, 0

    @property
    def ready(self) -> bool:
        """Whether all tasks are ready. The waiter and the reader may check concurrently."""
        members, at = self._members, self._at
        while at < len(members) and members[at]._cache is not None:
            at += 1
        self._at = at  # a race can lower the index, which only costs time
        return at == len(members)


def _ignore_unavailable(on_interval: Callable[[], Any]) -> Callable[[], None]:
    """Wrap an `on_interval` callback so that it ignores `ResultsUnavailable`.

    Celery uses the callback to check for failed parents. An outage should not end the wait.
    """

    def call() -> None:
        with suppress(ResultsUnavailable):
            on_interval()

    return call


def _throttle_parent_checks(
    result: Any, on_interval: Callable[[], Any] | None
) -> Callable[[], Any] | None:
    """Wrap a task's `on_interval` so that it is called less often the more parents the task has.

    Celery's callback polls every part of a chord, and a chord's duration also grows with its size,
    so a fixed interval would make the wait quadratic. The first call is never skipped, because
    Celery calls the application's own callback only then.
    """
    if on_interval is None or not hasattr(result, "_cache"):
        return on_interval
    parents, parent = 0, result.parent
    while parent is not None:
        parents, parent = parents + sum(1 for _ in leaf_results(parent)), parent.parent
    if parents <= PARENTS_PER_INTERVAL:
        return on_interval
    ticks = cycle(range(ceil(parents / PARENTS_PER_INTERVAL)))
    return lambda: None if next(ticks) else on_interval()


def has_failed(result: Any) -> bool:
    """Return whether the result's locally cached state is a failure."""
    meta = getattr(result, "_cache", None)
    return meta is not None and meta["status"] in states.PROPAGATE_STATES
