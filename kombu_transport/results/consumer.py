"""Receives results from the cluster and passes them to the threads that wait for them.

    consume_from --> watched --> (key, value) now and at every change --> `_tell`
    cancel_for ----> not watched                                           |
                                          AsyncResults of that task <------+

One of the waiting threads reads for all of them. Under gevent and eventlet, Celery's own greenlet
does.

This module remembers the watched keys. If the session is lost, it watches them again with another
client. The cluster then sends their current values, so no result is missed.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Protocol
from weakref import WeakValueDictionary

from celery import states
from celery.backends.asynchronous import BaseResultConsumer, Drainer
from celery.exceptions import TimeoutError as CeleryTimeoutError
from kombu.utils.compat import detect_environment
from vine import barrier

from broker.client import Client
from broker.errors import AccessRefused, RaftMQError, Refused
from broker.system.native_threads import lock as native_lock
from kombu_transport.errors import ResultsUnavailable
from kombu_transport.results.link import DAY_S, Link, ends_with_program, is_over
from kombu_transport.results.removed_tasks import RemovedTaskCheck
from kombu_transport.results.states import Listener, StoredState, refused

# --- The results that the threads of a process wait for, by task id ---
#
#     AsyncResult --add--> waiting, by task id --state is ready--> told, and removed from here
#                              \--remove: fulfilled, forgotten, or garbage-collected
#
# This keeps a result alive only if it has callbacks. A thread that waits for a result has a
# reference to it anyway. `release_callbacks` says that a result has no callbacks.
#
# `remove` may run anywhere: in the middle of an `add` of the same thread, if the garbage collector
# runs an AsyncResult's `__del__`, or in a thread that must not wait. So it never waits for a lock.
# If the lock is taken, the thread that has it also does the removal.


class Waiting:
    """Results by task id, in two maps: `concrete` keeps its results alive, `weak` does not.

    In each map a task id has a dict of its results by their `id()`. Celery's backends have similar
    maps (`_pending_results`), but their format differs between Celery's versions.
    """

    def __init__(
        self, concrete: dict[Any, Any], weak: dict[Any, Any], on_idle: Callable[[Any], None]
    ) -> None:
        """on_idle: called with a task id when its last result is removed. It must not block."""
        self.concrete, self.weak, self._on_idle = concrete, weak, on_idle
        self._leaving: deque[tuple[Any, int]] = deque()
        self._lock = native_lock()

    def add(self, result: Any, *, weak: bool) -> bool:
        """Add a result. Return False if it is here already; it is then kept alive if `weak` is
        false."""
        with self._lock:
            self._remove_leaving()
            added = not any(one is result for one in self.of(result.id))
            if not weak:
                self.concrete.setdefault(result.id, {})[id(result)] = result
                self._drop(self.weak, result)
            elif added:
                self.weak.setdefault(result.id, WeakValueDictionary())[id(result)] = result
        self._settle()
        return added

    def release_callbacks(self, result: Any) -> None:
        """Stop keeping a result alive. It is still told of its state."""
        if result.id not in self.concrete:
            return
        with self._lock:
            self._remove_leaving()
            if id(result) in self.concrete.get(result.id, ()):
                # Add it before removing it, so that other threads always find it.
                self.weak.setdefault(result.id, WeakValueDictionary())[id(result)] = result
                self._drop(self.concrete, result)
        self._settle()

    def remove(self, result: Any) -> None:
        """Remove a result, if it is here. This never blocks."""
        if result.id in self.concrete or result.id in self.weak:
            self._leaving.append((result.id, id(result)))
            self._settle()

    def of(self, task_id: Any) -> list[Any]:
        """Return the results that wait for this task."""
        found = list(self.concrete.get(task_id, {}).values())
        weak = self.weak.get(task_id)
        if weak is not None:
            found += [one for one in list(weak.values()) if not any(one is each for each in found)]
        return found

    def forked(self) -> None:
        """Replace the lock in a forked child, because a thread of the parent may have held it."""
        self._lock = native_lock()

    @staticmethod
    def _drop(results: dict[Any, Any], result: Any) -> None:
        waiters = results.get(result.id)
        if waiters is not None:
            waiters.pop(id(result), None)
            if not waiters:
                del results[result.id]

    def _settle(self) -> None:
        # Check again after each release, because another thread may have found the lock taken.
        while self._leaving and self._lock.acquire(blocking=False):
            try:
                self._remove_leaving()
            finally:
                self._lock.release()

    def _remove_leaving(self) -> None:
        leaving = self._leaving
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


# --- The thread that reads ---
#
# One of the threads that wait for results reads for all of them. The others sleep until their
# result has arrived, or until the reading thread is done and another one must read. No thread
# polls.


INTERVAL_S = 1.0
"""Seconds between two calls of `on_interval`."""


class _Sleeper:
    """A thread that waits for its result while another one reads."""

    __slots__ = ("promise", "wake")

    def __init__(self, promise: Any) -> None:
        self.promise = promise
        self.wake = threading.Event()


class Reader(Protocol):
    """The part of a `ResultConsumer` that a drainer uses."""

    backend: Any

    def drain_events(self, timeout: float | None = None, patience: float | None = None) -> None:
        """Read the next results. patience: seconds for opening a session."""


class ThreadDrainer(Drainer):
    """Lets one of the waiting threads read for all of them."""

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
        """Wait until the promise is fulfilled. Raise TimeoutError after `timeout` seconds, and
        `ResultsUnavailable` if the cluster cannot be reached for longer than the retry policy
        allows."""
        try:
            yield from self._until(p, timeout, interval, on_interval)
        finally:
            # This thread may have been woken to read but leaves, so wake another one.
            if self._sleepers and not self._reading.locked():
                self._wake()

    def _until(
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
            if ends_with_program():
                # The program is ending: do not open another session, and do not report the error.
                time.sleep(DAY_S if ends is None else max(0.0, ends - now))
                raise TimeoutError("the program is ending")
            if ends is not None and now >= ends:
                raise TimeoutError("no result in time")
            until = ticks if ends is None else min(ticks, ends)
            try:
                self._step(p, max(0.0, until - now), None if ends is None else ends - now)
                lost = 0
            except TimeoutError:
                lost = 0
            except ResultsUnavailable as error:
                if ends_with_program():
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
        """Read, or wait for the thread that reads, for at most `timeout` seconds. If there is no
        session yet, opening one may take `patience` seconds."""
        # Join the sleepers before trying the lock. The thread that releases the lock later then
        # sees this one.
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
        """Wake the threads whose result has arrived, and one more that reads next."""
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
"""Most values that are read at a time, before the waiting threads check their results."""

STALE_MAX = 100
"""The cluster is told to stop watching results after this many are no longer needed."""

AGAIN_S = 1.0
"""Seconds until a greenlet tries again to receive results."""

OPEN_S = 1.0
"""Opening a session may take this long, even if the caller has less time. Otherwise a caller with
very short timeouts would never get a session."""


class ReadingBackend(Protocol):
    """The part of a `RaftMQBackend` that a consumer uses."""

    link: Link
    app: Any
    accept: Any
    retry_policy: dict[str, Any]
    task_keyprefix: Any
    ResultConsumer: Any
    _pending_results: Any
    _pending_messages: Any

    def get_key_for_task(self, task_id: Any, key: Any = "") -> Any:
        """The key of a task's result."""

    def _strip_prefix(self, key: Any) -> Any: ...


class ResultConsumer(BaseResultConsumer):
    """Reads results for all backends of a process that use the same keys; see `consumer_of`."""

    backend: ReadingBackend
    drainer: Drainer

    def __init__(self, backend: ReadingBackend, *args: Any) -> None:
        super().__init__(backend, *args)
        self.waiting = Waiting({}, {}, on_idle=self.cancel_for)
        self.failed_at = 0.0
        """When the last failure arrived, by the monotonic clock."""
        self._arrivals: dict[int, tuple[Container[Any], deque[Any]]] = {}
        self._listeners: list[Listener] = []
        self._unregistered: dict[int, dict[str, list[Any]]] = {}  #: see `_unregistered_among`
        self._watched: dict[str, bool] = {}  #: True: a value has arrived since the last request
        self._stale: dict[str, None] = {}  #: still watched, but no longer needed
        self._wishes: deque[tuple[bool, list[Any]]] = deque()
        self._lock = native_lock()  #: protects `_watched`, `_stale` and `_wishes`
        self._watcher: Any = None
        self._watcher_of: Client | None = None
        self._beginning = native_lock()
        _consumers.add(self)
        if type(self.drainer) is Drainer:
            self.drainer = ThreadDrainer(self)

    @property
    def is_threaded(self) -> bool:
        """Whether the waiting threads read. Otherwise a greenlet reads for all."""
        return isinstance(self.drainer, ThreadDrainer)

    # --- what is watched ------------------------------------------------------------------

    def start(self, initial_task_id: Any, **kwargs: Any) -> None:
        self.consume_from(initial_task_id)

    def consume_from(self, task_id: Any) -> None:
        """Watch the result of a task. This never blocks, because the waiting thread opens the
        session."""
        self.consume_from_all([task_id])

    def watch_callbacks(self, result: Any, *, weak: bool) -> None:
        """Replace the result's `then`, which Celery calls next, to learn which callback waits.

        A callback must be called even if the program drops the result. The barrier of a result set
        does not need that: Celery creates some in each process that sends chords, and never waits
        for them.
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
        """Watch the results of many tasks."""
        if task_ids:
            # Compute the keys here, so that an error reaches the caller and not the thread that
            # does the work.
            keys = [self.backend.get_key_for_task(task_id) for task_id in task_ids]
            self._wishes.append((True, keys))
            self._settle()

    def cancel_for(self, task_id: Any) -> None:
        """Stop watching a result, unless another thread waits for it. The garbage collector may
        call this in any thread, so it never blocks."""
        if self._wishes or self.backend.get_key_for_task(task_id) in self._watched:
            self._wishes.append((False, [task_id]))
            self._settle()

    def _settle(self) -> None:
        # The thread that has the lock processes all requests in order, as in `Waiting`.
        while self._wishes and self._lock.acquire(blocking=False):
            try:
                while self._wishes:
                    wanted, names = self._wishes.popleft()
                    (self._watch if wanted else self._unwatch)(names)
            finally:
                self._lock.release()

    def _watch(self, wanted: list[str]) -> None:
        watched, stale = self._watched, self._stale
        # Also ask again for a watched key if a value has arrived. Only earlier callers got that
        # value, and a final result is not sent again without a request.
        keys = [key for key in dict.fromkeys(wanted) if watched.get(key, True)]
        watched.update(dict.fromkeys(keys, False))
        for key in keys:
            stale.pop(key, None)
        watcher = self._watcher
        if watcher is not None and keys:
            with suppress(
                RaftMQError
            ):  # the session is lost, and the reading thread will open another one
                watcher.add(keys)

    def _unwatch(self, task_ids: list[Any]) -> None:
        for task_id in task_ids:
            key = self.backend.get_key_for_task(task_id)
            # Another thread may have begun to wait meanwhile.
            if key in self._watched and not self._waiting_for(task_id):
                del self._watched[key]
                self._stale[key] = None
        # Tell the cluster about many at once. There is no hurry, because a final result does not
        # change.
        if len(self._stale) >= STALE_MAX and self._watcher is not None:
            self._watcher.discard(list(self._stale))
            self._stale.clear()

    # --- reading --------------------------------------------------------------------------

    def drain_events(self, timeout: float | None = None, patience: float | None = None) -> None:
        """Wait for a value. Pass it, and others that have arrived, to the waiting threads.

        patience: seconds for opening a session, if there is none; None means `connect_timeout`.
        Raise TimeoutError if no value arrived within `timeout` seconds. In a thread, raise
        `ResultsUnavailable`, an OSError, if the cluster cannot be reached, and `BackendStoreError`
        if it refuses this program's login.
        """
        try:
            watcher = self._live_watcher(patience)
            event = watcher.next(timeout)
            if event is None:
                raise TimeoutError("no result")
            self._received(*event)
            # Pass on each value before taking the next one, because a final value does not come
            # again.
            for _ in range(EVENTS_PER_READ - 1):
                event = watcher.next(0)
                if event is None:
                    break
                self._received(*event)
        except RaftMQError as error:
            if isinstance(error, Refused):
                self._watcher = (
                    None  # a refused request watches nothing, so the next watcher asks for all keys
                )
            if self.is_threaded and isinstance(error, AccessRefused):
                raise refused(error) from error  # a later try would get the same answer
            if self.is_threaded:
                raise ResultsUnavailable(f"cannot receive results: {error}") from error
            # Celery's greenlet reads for all. Before Celery 5.7, an error would end it.
            if not is_over():
                logger.error("cannot receive results: %s; trying again in %g s", error, AGAIN_S)
            time.sleep(AGAIN_S)
            raise TimeoutError("no result") from error

    def _live_watcher(self, patience: float | None) -> Any:
        """Return a watcher with a live session, which watches all keys."""
        client = self.backend.link.client()
        if self._watcher is not None and self._watcher_of is client:
            return self._watcher
        # Open the session before taking the lock, because that may take seconds and switches
        # greenlets.
        client.open(None if patience is None else max(OPEN_S, patience))
        with self._beginning:
            if self._watcher is None or self._watcher_of is not client:
                watcher = client.results.watcher()
                self._watcher, self._watcher_of = watcher, client
                # Read the keys only now. Other threads can see the new watcher already, and add
                # later keys to it themselves.
                self._stale.clear()
                keys = list(self._watched)
                if keys:
                    watcher.add(keys)
            return self._watcher

    def _received(self, key: str, value: bytes | None) -> None:
        if value is not None and self._has_come(key):
            self._tell(StoredState(self.backend._strip_prefix(key), value))

    def _has_come(self, key: str) -> bool:
        """Record that a value has arrived, before looking up who waits. A thread that begins to
        wait later then asks for it again. Return False if the key is not watched."""
        with self._lock:
            watched = key in self._watched
            if watched:
                self._watched[key] = True
        self._settle()  # process requests that came while the lock was taken
        return watched

    def _tell(self, stored: StoredState) -> None:
        """Pass a state to all results that wait for this task."""
        task_id, ready = stored.task_id, False
        for listener in list(self._listeners):
            listener.receive(stored)
        failed: Exception | None = None
        for result in self._waiting_for(task_id):
            meta = stored.read_by(result.backend)
            if meta["status"] not in states.READY_STATES:
                continue
            ready = True
            if meta["status"] in states.PROPAGATE_STATES:
                self.failed_at = time.monotonic()
            try:
                if result._cache is None:  # otherwise another thread has done this
                    result._maybe_set_cache(meta)
            except Exception as error:  # noqa: BLE001 - from a callback; tell the others first
                failed = failed or error
        self.cancel_for(task_id)
        if ready:
            for tasks, arrived in list(self._arrivals.values()):
                if task_id in tasks:
                    arrived.append(task_id)
        if failed is not None:
            raise failed

    def _waiting_for(self, task_id: Any) -> list[Any]:
        """Return all results that wait for this task."""
        found = self.waiting.of(task_id)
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
        """Wait until the result is ready, and yield now and then. Raise Celery's TimeoutError."""
        members = list(leaves(result))
        if on_interval is not None:
            on_interval = _ignore_unavailable(on_interval)
        missing = [member for member in members if member._cache is None]
        unregistered = self._unregistered_among(missing)
        listener = None if on_message is None else Listener(members, on_message)
        # Register the results before asking for their values, so that none is missed.
        if unregistered:
            self._unregistered[id(unregistered)] = unregistered
        if listener is not None:
            self._listeners.append(listener)
        try:
            self.consume_from_all([member.id for member in missing])
            if listener is not None:
                listener.look()
            check_removed = vars(result).setdefault("_removed_check", RemovedTaskCheck())
            for _ in self.drain_events_until(_Ready(members), timeout, on_interval):
                check_removed(self.backend, result)
                yield
            if listener is not None:
                listener.look()
            if on_interval is not None and has_failed(result):
                on_interval()  # this checks the parents, because the first failure must be raised
        except TimeoutError as error:
            raise CeleryTimeoutError("The operation timed out.") from error
        finally:
            if listener is not None:
                self._listeners.remove(listener)
            if unregistered:
                del self._unregistered[id(unregistered)]
                for task_id in unregistered:
                    self.cancel_for(task_id)
            for member in members:
                if member._cache is None and not has_callbacks(member):
                    self.waiting.release_callbacks(
                        member
                    )  # if the program drops it, no one needs to be told

    def _unregistered_among(self, missing: list[Any]) -> dict[str, list[Any]]:
        """Return, by task id, the results that are not registered here. Their backend uses other
        keys or another session, or they were added to a set later."""
        unregistered: dict[str, list[Any]] = {}
        for member in missing:
            if not any(one is member for one in self.waiting.of(member.id)):
                unregistered.setdefault(str(member.id), []).append(member)
        return unregistered

    @contextmanager
    def arrivals(self, wanted: Container[Any]) -> Iterator[deque[Any]]:
        """Within the `with`, collect the ids of those of the wanted tasks whose results arrive."""
        entry = (wanted, deque[Any]())
        self._arrivals[id(entry)] = entry
        try:
            yield entry[1]
        finally:
            del self._arrivals[id(entry)]

    def on_after_fork(self) -> None:
        """Reset this consumer in a forked child. It must not touch the parent's session."""
        self._beginning = native_lock()
        self.waiting.forked()
        if self._watcher is not None:
            _parents.append(self._watcher)
        self._watcher = self._watcher_of = None
        self._lock = native_lock()
        self._watched.clear()
        self._stale.clear()
        self._wishes.clear()
        self._listeners.clear()
        self._unregistered.clear()
        self._arrivals.clear()
        self.drainer = type(self.drainer)(self)


def consumer_of(backend: ReadingBackend) -> ResultConsumer:
    """Return the consumer that all backends with the same session, keys and retry policy share.

    Celery creates a backend for each thread if several need the first one at the same time. A
    thread that reads through one backend also receives results for the others.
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
_parents: list[Any] = []  # in a forked child; never used and never freed


def _after_fork() -> None:
    global _sharing
    _sharing = native_lock()
    for consumer in list(_consumers):
        consumer.on_after_fork()


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_after_fork)


def leaves(result: Any) -> Iterator[Any]:
    """Yield the results of single tasks in a result, which may be a set of sets."""
    if hasattr(result, "_cache"):
        yield result
    else:
        for each in result.results:
            yield from leaves(each)


def has_callbacks(result: Any) -> bool:
    """Whether a callback must be called when the result is ready. Barriers of result sets do not
    count."""
    listeners = result.on_ready.listeners
    return any(one is not None and not isinstance(one, barrier) for one in listeners)


class _Ready:
    """Ready when all of these tasks are. Celery's own promise does not work for a group that was
    restored from the store, or if a program fulfilled it by hand."""

    __slots__ = ("_at", "_members")

    def __init__(self, members: list[Any]) -> None:
        self._members, self._at = members, 0

    @property
    def ready(self) -> bool:
        """Whether all tasks are ready. The waiting thread and the reading thread may ask at the
        same time."""
        members, at = self._members, self._at
        while at < len(members) and members[at]._cache is not None:
            at += 1
        self._at = at  # another thread may write a lower number, which only costs time
        return at == len(members)


def _ignore_unavailable(on_interval: Callable[[], Any]) -> Callable[[], None]:
    """Ignore `ResultsUnavailable` in a callback. Celery checks in it whether a parent has failed.
    If the cluster cannot be reached, the wait simply continues."""

    def call() -> None:
        with suppress(ResultsUnavailable):
            on_interval()

    return call


def has_failed(result: Any) -> bool:
    """Whether this is the result of a task that has failed, as far as this process knows."""
    meta = getattr(result, "_cache", None)
    return meta is not None and meta["status"] in states.PROPAGATE_STATES
