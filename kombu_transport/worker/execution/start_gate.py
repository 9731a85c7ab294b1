"""Keeps an early-acknowledged task from the pool until the broker has committed its start mark.

    waiting --a slot is free--> starting --the mark is committed--> in the pool --> ended

If the worker is lost, the broker redelivers its unmarked tasks, and has the marked ones finalized
as lost. A task is therefore marked as late as possible: when a slot is free or, while runs end in
quick succession, a little over one round trip before that. Late-acknowledged tasks wait here only
to keep their place in the order, or so that they can be returned with the `Reserve`.

Any thread may report to the gate, which passes tasks to the pool from the worker's loop.
"""

import logging
import math
import time
from _thread import RLock  # gevent and eventlet replace the one in `threading`
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, Final

from celery.worker import state as worker_state

from broker.client.queues.read_ahead import EXTRA_MAX, ROUND_TRIP_MS_MAX, WAIT_MS_MAX
from broker.client.queues.start_marks import StartMark
from broker.errors import RaftMQError
from kombu_transport.message import Message
from kombu_transport.runtime.run_states import Event, Phase
from kombu_transport.runtime.shutdown import is_draining, is_stopping
from kombu_transport.worker.execution.reserve import Reserve
from kombu_transport.worker.monitoring.report import pool_size
from kombu_transport.worker.settlement import mark_start, report

logger = logging.getLogger(__name__)

PACE_S: Final = 0.25
"""The period over which the rate of ended runs is measured."""
MARGIN_S: Final = 0.005
"""Time by which a mark should be early. A pool that waits for marks lowers the measured rate."""
BATCH_S: Final = 0.015
"""Tasks that will start within this time of one that needs a mark are marked with it."""
RECHECK_S: Final = 0.25
"""Interval at which waiting tasks check whether they are overdue, or the pool has grown."""


class Pace:
    """Estimates how many runs end during one round trip to the broker. Pure."""

    def __init__(self) -> None:
        self._ends: deque[float] = deque(maxlen=16 * EXTRA_MAX)
        self._trip_s = 0.0

    def record_end(self, now: float) -> None:
        self._ends.append(now)

    def record_trip(self, seconds: float) -> None:
        self._trip_s += (min(seconds, ROUND_TRIP_MS_MAX / 1000) - self._trip_s) / 8

    def ahead(self, now: float) -> tuple[int, int]:
        """Return how many waiting tasks need a mark, and how many to mark if the last lacks one.

        Marks that are sent together share a commit. Both are 0 if the marks would expire.
        """
        ends = self._ends
        while ends and ends[0] < now - PACE_S:
            ends.popleft()
        if len(ends) < PACE_S * 1000 / WAIT_MS_MAX or now - ends[-1] > WAIT_MS_MAX / 1000:
            return 0, 0
        rate = len(ends) / max(now - ends[0], WAIT_MS_MAX / 1000)
        needed, batch = math.ceil(rate * (self._trip_s + MARGIN_S)), int(rate * BATCH_S)
        return min(needed, EXTRA_MAX // 2), min(needed + batch, EXTRA_MAX)


@dataclass(slots=True, eq=False)
class _Entry:
    request: Any
    hand_over: Callable[[], object]  #: passes it to the pool
    mark: StartMark | None = None

    @property
    def is_pending(self) -> bool:
        """False once the message is settled, as by a signal handler, or passed to the pool."""
        return self.request.message.run_state.phase is Phase.RECEIVED

    @property
    def needs_mark(self) -> bool:
        may_begin = self.request.message.delivery.message.may_begin
        return bool(may_begin and not self.request.task.acks_late and self.is_pending)

    @property
    def is_markable(self) -> bool:
        """Whether it can be marked before it has a slot, and has no mark or an expired one."""
        has_mark = self.mark is not None and not self.mark.is_claimed
        return not has_mark and self.needs_mark and self.request.message.delivery.message.may_mark


class StartGate:
    def __init__(self, consumer: Any, runs_in_process: bool) -> None:
        self._consumer, self._runs_in_process = consumer, runs_in_process
        self.reserve = Reserve(consumer)
        self._lock = RLock()
        self._waiting: deque[_Entry] = deque()
        self._slots: dict[Message, _Entry | None] = {}  #: the tasks that occupy a slot of the pool
        self._starting: set[_Entry] = set()
        self._answered: deque[_Entry] = deque()  #: starting tasks that may be ready for the pool
        self._pace = Pace()
        self._is_rechecking = False

    def submit(self, request: Any, hand_over: Callable[[], object]) -> None:
        """Call `hand_over` as soon as the task may start."""
        message, entry = request.message, _Entry(request, hand_over)
        with self._lock:
            is_returnable = self.reserve.admit(message) and entry.is_pending
            # The solo pool's tasks have waited in the client, because it blocks the loop.
            if is_returnable and (
                self.reserve.is_held(message) or self.reserve.is_overdue(request)
            ):
                self._return_waiting(self.reserve.is_overdue)
                _withdraw(entry)
                return
        is_full = is_returnable and len(self._slots) >= pool_size(self._consumer.pool)
        if not (entry.needs_mark or is_full or self._waiting or self._starting):
            if entry.is_pending:  # else Celery may discard it without a report
                self._slots[message] = None
                self.reserve.record_start(message)
            hand_over()
            return
        with self._lock:
            self._waiting.append(entry)
            self._advance()
        self._recheck_later()

    def vacate(self, message: Message) -> None:
        """Free the slot of a task that has ended or will not run. Idempotent."""
        self.reserve.record_end(message)
        if self._slots.pop(message, False) is not False and self._waiting:
            with self._lock:
                self._pace.record_end(time.monotonic())
                self._advance()

    def close(self) -> None:
        """Return the tasks that have not started, because the worker stops consuming.

        A pool process may be starting a task that it was sent; see `returning_unaccepted`.
        """
        with self._lock:
            entries = [*filter(None, self._slots.copy().values()), *self._waiting]
            self._waiting.clear()
            self._starting.clear()
            for entry in entries:
                if self._runs_in_process or entry.is_pending:
                    _withdraw(entry)
            for message in () if is_stopping() else self._slots.copy():
                if not message.run_state.is_active:  # Celery drops it when it reconnects
                    self._slots.pop(message, None)

    def return_held(self, message: Message, seconds: float) -> None:
        """Return the unstarted tasks of the fairness key that a task has just put on hold."""
        with self._lock:
            self.reserve.record_hold(message, seconds)
            held = [each for each in self._starting if self.reserve.is_held(each.request.message)]
            self._starting.difference_update(held)
            self._return_waiting(lambda request: self.reserve.is_held(request.message))
            for entry in held:
                _withdraw(entry)

    def _return_waiting(self, is_selected: Callable[[Any], bool]) -> None:
        pending = (entry for entry in self._waiting if entry.is_pending)
        if returned := {entry: None for entry in pending if is_selected(entry.request)}:
            self._waiting = deque(entry for entry in self._waiting if entry not in returned)
            for entry in returned:
                _withdraw(entry)

    def _advance(self) -> None:
        """Give the free slots to the first waiting tasks, and request the marks that are due."""
        waiting = self._waiting
        if not waiting or is_draining():
            return
        for _ in range(min(len(waiting), pool_size(self._consumer.pool) - len(self._slots))):
            entry = waiting.popleft()
            self._slots[entry.request.message] = entry
            if entry.needs_mark and not (entry.mark and entry.mark.claim()):
                self._mark(entry, has_slot=True)
            self._starting.add(entry)  # only now, because its mark can no longer expire
            if entry.mark is None or entry.mark.is_committed is not None:
                self._on_answer(entry)
        needed, most = self._pace.ahead(time.monotonic())
        if needed and waiting and waiting[min(needed, len(waiting)) - 1].is_markable:
            for entry in islice(waiting, most):
                if entry.is_markable:
                    self._mark(entry, has_slot=False)

    def _mark(self, entry: _Entry, *, has_slot: bool) -> None:
        message = entry.request.message
        entry.mark = StartMark(message.delivery, partial(self._on_answer, entry, time.monotonic()))
        if has_slot:
            entry.mark.claim()
        with suppress(RaftMQError):  # the session has ended, so the worker reconnects
            mark_start(message, entry.mark)

    def _on_answer(self, entry: _Entry, sent_at: float | None = None) -> None:
        if sent_at is not None:
            self._pace.record_trip(time.monotonic() - sent_at)
        if entry in self._starting:
            self._answered.append(entry)
            entry.request.message.delivery.consumer.channel._call_from_loop(self._start_ready)

    def _start_ready(self) -> None:
        # The solo pool runs the task here, and its loop must continue before the next one.
        for _ in range(len(self._answered)):
            entry = self._answered.popleft()
            with self._lock:
                if entry not in self._starting:
                    continue
                self._starting.remove(entry)
            if not entry.is_pending:  # Celery decides whether it runs, so it may never report
                self.vacate(entry.request.message)
                entry.hand_over()
            elif entry.mark is None or entry.mark.is_committed:
                self.reserve.record_start(entry.request.message)
                entry.hand_over()
            else:
                text = "Task %s[%s] does not start here, because the broker has taken it back"
                logger.info(text, entry.request.name, entry.request.id)
                _withdraw(entry)

    def _recheck_later(self) -> None:
        if self._waiting and not self._is_rechecking:
            self._is_rechecking = True
            self._consumer.timer.call_after(RECHECK_S, self._recheck)

    def _recheck(self) -> None:
        self._is_rechecking = False
        with self._lock:
            self._return_waiting(self.reserve.is_overdue)
            self._advance()
        self._recheck_later()


def _withdraw(entry: _Entry) -> None:
    if entry.mark is not None:
        entry.mark.claim()  # its expiry could undo the mark of a later delivery
    if report(entry.request.message, Event.WITHDRAW):
        worker_state.task_ready(entry.request)
