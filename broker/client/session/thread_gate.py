"""Limits how many I/O threads run concurrently in a process that has many clients.

A thread that is waiting for the global interpreter lock (GIL) wakes every 5 ms to request it. When
a node fails, the I/O threads of all its clients wake together, and with hundreds of threads this
contention costs more CPU than the actual work. To avoid this, a thread that wakes up joins a queue
and blocks on its own lock, which uses no CPU. When it reaches the front, it runs one loop iteration
and lets the next thread proceed.

The queue is purely an optimization and protects no data. It has no shared lock, because the holder
would also have to wait for the GIL. Each step is a single atomic set or deque operation.
"""

import time
from collections import deque
from typing import Final

from broker.system.native_threads import lock

UNGATED_THREADS_MAX: Final = 16
"""A process with at most this number of I/O threads lets them all run without queuing."""
RUNNING_THREADS_MAX: Final = 3
"""Maximum number of I/O threads that may run at a time.

It is more than one so that a thread can run while another is in a system call.
"""
STUCK_S: Final = 0.5
"""Seconds without progress after which running threads are assumed stuck and others may start."""
CHECK_INTERVAL_S_MAX: Final = 30.0
"""Maximum interval at which a waiting thread checks whether the queue has stalled.

A thread checks once when it joins the queue. After that, the first thread in the queue checks every
`STUCK_S` seconds, the second half as often, and so on. Each check needs the GIL, so on a busy
machine frequent checks would themselves stall the queue.
"""


class ThreadGate:
    """Limits how many of a process's I/O threads run at once, to reduce contention for the GIL.

    The other threads wait in FIFO order.
    """

    def __init__(self, stuck_s: float = STUCK_S) -> None:
        self.places: set[GateTicket] = set()  #: one per I/O thread, awake or asleep
        self.waiting: deque[GateTicket] = deque()
        self.running: set[GateTicket] = set()
        self._stuck_s = stuck_s
        self._moved = 0.0  #: when a waiting thread was last allowed to run

    def wait(self, place: GateTicket) -> None:
        """Join the queue and block until the calling thread, identified by `place`, may run."""
        look_s = min(self._stuck_s * (1 + len(self.waiting)), CHECK_INTERVAL_S_MAX)
        self.waiting.append(place)
        while True:
            if time.monotonic() - self._moved >= self._stuck_s:
                self.running.clear()
            self.admit_waiting()
            if place.admitted.acquire(timeout=look_s):
                return

    def admit_waiting(self) -> None:
        """Wake waiting threads in order until `RUNNING_THREADS_MAX` threads are running."""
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
        self.admitted = lock()  #: released when the thread may run
        self.admitted.acquire()

    def __enter__(self) -> None:
        self._line.places.add(self)

    def __exit__(self, *_: object) -> None:
        self.end_turn()
        self._line.places.discard(self)

    def begin_turn(self) -> None:
        """Block until this thread may run a loop iteration.

        Return immediately if the process has few I/O threads, or if this thread already has
        permission to run.
        """
        if len(self._line.places) > UNGATED_THREADS_MAX and not self._has_turn:
            self._line.wait(self)
            self._has_turn = True

    def end_turn(self) -> None:
        """Let the next waiting thread run. Call this before any blocking operation."""
        if self._has_turn:
            self._has_turn = False
            self._line.running.discard(self)
            self._line.admit_waiting()
