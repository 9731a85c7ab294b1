"""Lets the I/O threads of a process take their turns a few at a time, if there are many of them.

    asleep --woken--> in line, blocked on a lock of its own --> takes its turn --> asleep

A thread that waits for Python's global interpreter lock (GIL) wakes every 5 ms to ask for it. When
a node dies, all I/O threads of its clients wake at once, and with hundreds of them the asking takes
more CPU than the work. A thread in this line costs nothing while it waits.

The line only saves time, and protects no data. It has no lock that threads share, because its
holder would wait for the GIL too. Each step is one atomic call of a set or a deque.
"""

from __future__ import annotations

import time
from collections import deque
from typing import Final

from broker.system.native_threads import lock

FEW: Final = 16
"""So many I/O threads of a process need no line."""
AT_ONCE: Final = 3
"""So many threads take their turns at a time. While one is in a system call, another one runs."""
STUCK_S: Final = 0.5
"""If no turn begins for this long, the present turns wait for something, and count no longer."""
LOOK_S_MAX: Final = 30.0
"""A thread looks whether the line moves when it joins it. Then the first looks every `STUCK_S`, the
second half as often, and so on up to this time. Each look needs the GIL: on a busy machine frequent
looks would keep the line from moving."""


class ThreadLine:
    """The line of one process. Threads get their turns in the order in which they came."""

    def __init__(self, stuck_s: float = STUCK_S) -> None:
        self.places: set[Place] = set()  #: of all threads, awake or not
        self.waiting: deque[Place] = deque()
        self.running: set[Place] = set()
        self._stuck_s = stuck_s
        self._moved = 0.0  #: when the last turn began

    def wait(self, place: Place) -> None:
        """Wait until it is the turn of this place."""
        look_s = min(self._stuck_s * (1 + len(self.waiting)), LOOK_S_MAX)
        self.waiting.append(place)
        while True:
            if time.monotonic() - self._moved >= self._stuck_s:
                self.running.clear()
            self.move()
            if place.called.acquire(timeout=look_s):
                return

    def move(self) -> None:
        """Call the next threads, if there is room for them."""
        while self.waiting and len(self.running) < AT_ONCE:
            try:
                place = self.waiting.popleft()
            except IndexError:  # another thread has called it
                return
            self.running.add(place)
            self._moved = time.monotonic()
            place.called.release()


class Place:
    """One thread's place in the line, for as long as its `with` block lasts."""

    __slots__ = ("_has_turn", "_line", "called")

    def __init__(self, line: ThreadLine) -> None:
        self._line, self._has_turn = line, False
        self.called = lock()  #: released when the thread's turn has come
        self.called.acquire()

    def __enter__(self) -> None:
        self._line.places.add(self)

    def __exit__(self, *_: object) -> None:
        self.end_turn()
        self._line.places.discard(self)

    def begin_turn(self) -> None:
        """Wait for this thread's turn, if the process has many threads and it has not begun."""
        if len(self._line.places) > FEW and not self._has_turn:
            self._line.wait(self)
            self._has_turn = True

    def end_turn(self) -> None:
        """Let the next thread take its turn. Call this before the thread waits for anything."""
        if self._has_turn:
            self._has_turn = False
            self._line.running.discard(self)
            self._line.move()
