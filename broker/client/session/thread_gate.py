"""Limits how many I/O threads run concurrently in a process that has many clients.

    asleep --woken--> queued, blocked on its own lock --> runs one iteration --> asleep

A thread that is waiting for the global interpreter lock (GIL) wakes every 5 ms to request it. When
a node fails, the I/O threads of all its clients wake together, and with hundreds of threads this
contention costs more CPU than the actual work. A thread that waits in this queue uses no CPU.

The queue is purely an optimization and protects no data. It has no shared lock, because the holder
would also have to wait for the GIL. Each step is a single atomic set or deque operation.
"""

from __future__ import annotations

import time
from collections import deque
from typing import Final

from broker.system.native_threads import lock

UNGATED_THREADS_MAX: Final = 16
"""Number of I/O threads up to which the queue is bypassed."""
RUNNING_THREADS_MAX: Final = 3
"""Number of threads admitted at a time, so that one can run while another is in a system call."""
STUCK_S: Final = 0.5
"""If no thread is admitted for this long, the running ones are presumed blocked and ignored."""
CHECK_INTERVAL_S_MAX: Final = 30.0
"""Maximum interval between a queued thread's checks for a stalled queue.

A thread checks once on joining. After that, the first in the queue checks every `STUCK_S`, the
second half as often, and so on. Each check needs the GIL, so on a busy machine frequent checks
would themselves stall the queue.
"""


class ThreadGate:
    """Per-process FIFO queue that admits I/O threads to run a loop iteration."""

    def __init__(self, stuck_s: float = STUCK_S) -> None:
        self.places: set[GateTicket] = set()  #: one per I/O thread, awake or asleep
        self.waiting: deque[GateTicket] = deque()
        self.running: set[GateTicket] = set()
        self._stuck_s = stuck_s
        self._moved = 0.0  #: when a thread was last admitted

    def wait(self, place: GateTicket) -> None:
        """Block until the thread that owns `place` is admitted."""
        look_s = min(self._stuck_s * (1 + len(self.waiting)), CHECK_INTERVAL_S_MAX)
        self.waiting.append(place)
        while True:
            if time.monotonic() - self._moved >= self._stuck_s:
                self.running.clear()
            self.admit_waiting()
            if place.admitted.acquire(timeout=look_s):
                return

    def admit_waiting(self) -> None:
        """Admit waiting threads until `RUNNING_THREADS_MAX` are running."""
        while self.waiting and len(self.running) < RUNNING_THREADS_MAX:
            try:
                place = self.waiting.popleft()
            except IndexError:  # another thread emptied the queue
                return
            self.running.add(place)
            self._moved = time.monotonic()
            place.admitted.release()


class GateTicket:
    """A thread's registration with a `ThreadGate`, valid for the duration of a `with` block."""

    __slots__ = ("_has_turn", "_line", "admitted")

    def __init__(self, line: ThreadGate) -> None:
        self._line, self._has_turn = line, False
        self.admitted = lock()  #: released when the thread is admitted
        self.admitted.acquire()

    def __enter__(self) -> None:
        self._line.places.add(self)

    def __exit__(self, *_: object) -> None:
        self.end_turn()
        self._line.places.discard(self)

    def begin_turn(self) -> None:
        """Block until admitted, unless the process has few threads or this one is running."""
        if len(self._line.places) > UNGATED_THREADS_MAX and not self._has_turn:
            self._line.wait(self)
            self._has_turn = True

    def end_turn(self) -> None:
        """Yield to the next queued thread. Call this before any blocking operation."""
        if self._has_turn:
            self._has_turn = False
            self._line.running.discard(self)
            self._line.admit_waiting()
