"""Results that a worker has sent and that the cluster has not confirmed yet.

    send --> under way --confirmed-----------------------------> done
                |  \\--confirmed, and work remains: `go_on`-----> done
                |  \\--refused: `on_refusal`--------------------> done
                \\----the session ended, or no space: sent again-> done, or given up

The worker takes its next task meanwhile. The client's thread reports the answers, so no thread
waits for them, except at the limits and when the worker ends.
"""

from __future__ import annotations

import logging
import os
import sys
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from celery import Task, states
from celery._state import get_current_worker_task
from celery.exceptions import BackendStoreError
from celery.signals import task_success, worker_process_shutdown, worker_shutdown

from broker.client.results import Asked
from broker.client.session.calls import Call
from broker.client.session.waiting import Platform
from broker.errors import Refused, StorageFull, Unavailable
from broker.system.at_exit import at_exit
from broker.system.native_threads import lock as native_lock
from kombu_transport.errors import ResultsUnavailable
from kombu_transport.results.link import Link
from kombu_transport.results.states import refused
from kombu_transport.worker.pending_results import mark, place_of

logger = logging.getLogger(__name__)

UNCONFIRMED_MAX = 200
"""Most unconfirmed operations of a process. A further one waits for the oldest."""

UNCONFIRMED_BYTES_MAX = 16 << 20
"""Most bytes of their values. A larger value is sent alone."""

EXIT_S = 5.0
"""Longest wait at the end of a program that is not a worker, or of a worker that stops at once."""

LEFT_CHECK_S = 1.0
"""How often a waiting thread checks for work for which no thread could be started."""

Act = Callable[[Any], Any]
OnRefusal = Callable[[BackendStoreError], None]
GoOn = Callable[[Any], "Callable[[], None] | None"]


def may_go_ahead(request: Any, state: str) -> bool:
    """Whether a worker may take its next task before this state of its task is confirmed.

    request: that of the task. Only its own worker may go ahead, and only if the task's message is
    acknowledged already: otherwise the message must stay until the result is safe. Failures are
    never sent ahead, because errbacks follow them. Nor is a success if the application has code
    that runs after it, and may tell others to read the result.
    """
    if request is None or state not in _AHEAD:
        return False
    task = get_current_worker_task()
    if task is None or task.acks_late or task.request is not request or request.is_eager:
        return False
    return state == states.STARTED or not (task_success.receivers or _has_handler(type(task)))


_AHEAD = frozenset({states.STARTED, states.SUCCESS})


def _has_handler(kind: Any) -> bool:
    return kind.on_success is not Task.on_success or kind.after_return is not Task.after_return


class Sent(Call):
    """An operation that was sent. It is done when its caller has nothing more to do for it."""

    __slots__ = ("_asked", "_owner", "act", "go_on", "key", "on_refusal", "place", "size")

    def __init__(
        self,
        owner: Unconfirmed,
        key: str,
        size: int,
        act: Act,
        on_refusal: OnRefusal,
        go_on: GoOn | None,
    ) -> None:
        super().__init__()
        self._owner, self.key, self.size, self.act = owner, key, size, act
        self.on_refusal, self.go_on = on_refusal, go_on
        self._asked: Asked[Any] | None = None
        task = get_current_worker_task()
        self.place = place_of(None if task is None else task.request.id)  #: of its task's mark

    def await_answer(self, asked: Asked[Any]) -> None:
        """Let the client's thread call `set` when the answer is there."""
        self._asked = asked
        asked.waiters.append(self)
        if asked.is_done():
            try:
                asked.waiters.remove(self)
            except ValueError:
                return  # the client's thread calls `set`
            self.set()

    def set(self) -> None:
        """The answer is there. This runs in the client's thread, so it never blocks."""
        asked = self._asked
        assert asked is not None
        if asked.error is None:
            self._owner.answered(self, asked.answer)
        elif isinstance(asked.error, Refused) and not isinstance(asked.error, StorageFull):
            self._owner.refused(self, asked.error)
        else:
            self._owner.lost(self)


class Unconfirmed:
    """The unconfirmed operations of one backend in this process."""

    def __init__(self, link: Link, ensured: Callable[..., Any]) -> None:
        """ensured: does an operation and waits for it, as the retry policy says."""
        self._link, self._ensured = link, ensured
        self._reset()
        _all.add(self)

    def _reset(self) -> None:
        """Forget everything: in a forked child, it belongs to the parent."""
        self._under_way: dict[Sent, None] = {}
        self._bytes = 0
        self._lost: deque[Sent] = deque()
        self._waits_for_space = True
        self._mending = native_lock()
        self._counting = native_lock()
        self._left: deque[Callable[[], None]] = deque()  #: for a thread that waits
        self._platform: Platform | None = None
        self._start: Callable[[Callable[[], None]], None] | None = None

    def __len__(self) -> int:
        return len(self._under_way)

    # --- for the worker's threads ---------------------------------------------------------

    def send(
        self,
        key: str,
        size: int,
        ask: Callable[[Any], Asked[Any]],
        act: Act,
        *,
        on_refusal: OnRefusal,
        go_on: GoOn | None = None,
    ) -> None:
        """Begin an operation, and repeat it until it is confirmed or refused.

        ask, act: begin it, and do it and wait. It must be safe to repeat.
        on_refusal: called if the cluster refuses it, in another thread. What the client itself
        refuses is raised here.
        go_on: returns what is left to do after this answer, or None. It must not block.
        """
        if self._platform is None:
            platform = Platform()
            self._start = platform.caller("raftmq-results")
            self._platform = platform  # last: other threads look at it
        while self._is_full(size):
            self._wait_for(list(self._under_way)[:1])
        sent = Sent(self, key, size, act, on_refusal, go_on)
        self._count(sent, 1)
        try:
            asked = ask(self._link.client().results)
        except Unavailable:
            self.lost(sent)
        except Refused as error:
            self._finish(sent)
            raise refused(error) from error
        except BaseException:
            self._finish(sent)
            raise
        else:
            sent.await_answer(asked)

    def wait_until_sent(self) -> None:
        """Wait until everything has left this process. Then its sudden end loses nothing that its
        node has received.

        If there is no session, wait until everything is stored through another one.
        """
        if not self._under_way:
            return
        try:
            self._link.client().results.wait_until_sent()
        except Unavailable:
            self.settle()
        if self._lost:
            self.settle()

    def settle(self, timeout: float | None = None) -> None:
        """Wait until all operations that are under way now are done."""
        self._wait_for(list(self._under_way), timeout)

    def settle_keys(self, keys: Iterable[str]) -> None:
        """Wait until the operations for these keys are done."""
        if self._under_way:
            wanted = set(keys)
            self._wait_for([sent for sent in list(self._under_way) if sent.key in wanted])

    def _wait_for(self, some: list[Sent], timeout: float | None = None) -> None:
        ends = None if timeout is None else time.monotonic() + timeout
        for sent in some:
            assert self._platform is not None
            waiter = self._platform.waiter()
            sent.waiters.append(waiter)
            if ends is not None and not sent.is_done():
                waiter.wait(max(0.0, ends - time.monotonic()))
            while ends is None and not sent.is_done():
                try:
                    work = self._left.popleft()
                except IndexError:
                    waiter.wait(LEFT_CHECK_S)
                else:
                    work()

    def _is_full(self, size: int) -> bool:
        under_way = self._under_way
        return len(under_way) >= UNCONFIRMED_MAX or (
            bool(under_way) and self._bytes + size > UNCONFIRMED_BYTES_MAX
        )

    # --- answers, in any thread -----------------------------------------------------------

    def answered(self, sent: Sent, value: Any) -> None:
        """Handle the answer: the cluster has done the operation."""
        rest = None if sent.go_on is None else sent.go_on(value)
        if rest is None:
            self._finish(sent)
        else:
            self._run(sent, rest)

    def refused(self, sent: Sent, error: Refused) -> None:
        """Handle the refusal of an operation."""
        why = refused(error)
        self._run(sent, lambda: sent.on_refusal(why))

    def lost(self, sent: Sent) -> None:
        """Repeat an operation: its session has ended, or the cluster had no space for it."""
        self._lost.append(sent)
        if not self._mending.locked():
            self._begin(self._repeat_lost)

    def _run(self, sent: Sent, work: Callable[[], None]) -> None:
        sent.key = ""  # the work may read this key

        def run() -> None:
            try:
                work()
            except Exception:
                logger.exception("cannot finish the work for a result")
            finally:
                self._finish(sent)

        self._begin(run)

    def _begin(self, run: Callable[[], None]) -> None:
        """Call `run` in a thread or greenlet of its own."""
        assert self._start is not None
        try:
            self._start(run)
        except RuntimeError:  # no thread can be started, for example because the program ends
            self._left.append(run)

    def _repeat_lost(self) -> None:
        """Repeat lost operations one by one, in order."""
        # Check again after each release, because another thread may have found the lock taken.
        while self._lost and self._mending.acquire(blocking=False):
            try:
                self._waits_for_space = True
                while self._lost:
                    self._repeat(self._lost[0])
            finally:
                self._mending.release()

    def _repeat(self, sent: Sent) -> None:
        try:
            value = self._ensured(sent.act, may_wait=self._waits_for_space)
        except (ResultsUnavailable, RuntimeError) as error:  # or no thread for a new session
            # The others have waited as long as this one.
            while self._lost:
                lost = self._lost.popleft()
                logger.critical("a result is lost: %s: %s", lost.key, error)
                self._finish(lost)
        except BackendStoreError as error:
            if isinstance(error.__cause__, StorageFull):
                self._waits_for_space = False  # the others have waited as long as this one
            self._lost.popleft()
            self._run(sent, lambda error=error: sent.on_refusal(error))  # type: ignore[misc]
        else:
            self._lost.popleft()
            self.answered(sent, value)

    def _finish(self, sent: Sent) -> None:
        self._count(sent, -1)
        sent.resolve()

    def _count(self, sent: Sent, by: int) -> None:
        with self._counting:
            if by > 0:
                self._under_way[sent] = None
            else:
                del self._under_way[sent]
            self._bytes += by * sent.size
        with _marking:
            mark(sent.place, by)


# --- ends ---

_marking = native_lock()
"""The threads of a pool have a backend each, and share the marks."""
_all: weakref.WeakSet[Unconfirmed] = weakref.WeakSet()


def settle_all(**_: Any) -> None:
    """Wait until all results of this process are stored or given up."""
    for unconfirmed in list(_all):
        unconfirmed.settle()


# A process of a pool ends without `atexit` functions.
worker_process_shutdown.connect(settle_all, weak=False)
worker_shutdown.connect(settle_all, weak=False)


@at_exit
def _at_exit() -> None:
    """Wait for the results of a worker that stops at once, before the sessions close."""
    for unconfirmed in list(_all):
        unconfirmed.settle(EXIT_S)
        if len(unconfirmed):
            logger.critical("%s results may be lost: no node has confirmed them", len(unconfirmed))


def _after_fork() -> None:
    global _marking
    _marking = native_lock()
    for unconfirmed in list(_all):
        unconfirmed._reset()


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_after_fork)
