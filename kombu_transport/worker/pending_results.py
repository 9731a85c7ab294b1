"""Keeps a task running at the broker until the result that its worker sent ahead is stored.

    the task's process   sends the result: marks the task --confirmed--> removes the mark
    the main process     hears of the success --the mark is gone--> tells the broker of the end
                                              '--the marking process is dead--> looks for the result

So a result that is lost with its process leaves a lost task, which gets an end. The marks are in
memory that the processes of a pool share: a process id in the place that a task's id hashes to.
"""

from __future__ import annotations

import os
import threading
import time
import zlib
from collections import Counter, deque
from collections.abc import Callable
from typing import Final, NamedTuple

from kombu_transport.worker import shared_memory
from kombu_transport.worker.shared_memory import RESULT_SLOTS

LOOK_S: Final = 0.01
ASK_AFTER_S: Final = 1.0
"""A dead process may have sent the result. After this time its node has stored it."""
STOP_S: Final = 2.0
"""How long a worker that stops waits for these ends. The next worker ends the others."""


class _Waiting(NamedTuple):
    """A task that has succeeded, and whose result is in flight."""

    place: int
    since: float
    on_stored: Callable[[], None]
    on_process_died: Callable[[], None]


class _Marks:
    """The marks of this process, and in the main process the tasks that wait."""

    own: Counter[int] = Counter()  # noqa: RUF012  operations of this process, by place
    waiting: deque[_Waiting] = deque()  # noqa: RUF012
    wanted: threading.Event | None = None  #: wakes the thread that checks them


def place_of(task_id: object) -> int:
    """Two results in flight rarely share a place. If they do, one task may be settled early."""
    return zlib.crc32(str(task_id).encode(errors="replace")) % RESULT_SLOTS


def mark(place: int, by: int) -> None:
    """Count an operation that was sent for a task (1), or that is done (-1). Hold a lock."""
    if shared_memory.current is None:
        return
    pids, own = shared_memory.current.result_pids, _Marks.own
    own[place] += by
    if own[place] > 0:
        pids[place] = os.getpid()
        return
    del own[place]
    if pids[place] == os.getpid():
        pids[place] = 0


def when_stored(
    task_id: str, on_stored: Callable[[], None], on_process_died: Callable[[], None]
) -> None:
    """Call one of the functions when a task's result is no longer in flight, in any thread."""
    place, memory = place_of(task_id), shared_memory.current
    if memory is None or not memory.result_pids[place]:
        on_stored()
        return
    _Marks.waiting.append(_Waiting(place, time.monotonic(), on_stored, on_process_died))
    if _Marks.wanted is None:
        _Marks.wanted = threading.Event()
        threading.Thread(
            target=_look, args=(_Marks.wanted,), name="raftmq-ends", daemon=True
        ).start()
    if not _Marks.wanted.is_set():
        _Marks.wanted.set()


def wait_for_pending() -> None:
    """Give the tasks that wait a moment to end, because the worker is about to disconnect."""
    until = time.monotonic() + STOP_S
    while _Marks.waiting and time.monotonic() < until:
        time.sleep(LOOK_S)


def _look(wanted: threading.Event) -> None:
    waiting = _Marks.waiting
    while wanted.wait():
        time.sleep(LOOK_S)
        wanted.clear()
        for _ in range(len(waiting)):
            if (later := _try_to_end(waiting[0])) is not None:
                waiting.append(later)
            waiting.popleft()
        if waiting:
            wanted.set()


def _try_to_end(task: _Waiting) -> _Waiting | None:
    """End a task if it can be ended. Otherwise return it, to be looked at again."""
    assert shared_memory.current is not None
    pids, now = shared_memory.current.result_pids, time.monotonic()
    if not (pid := pids[task.place]):
        task.on_stored()
    elif now - task.since < ASK_AFTER_S:
        return task
    elif _is_alive(pid):
        return task._replace(since=now)
    else:
        pids[task.place] = 0
        task.on_process_died()
    return None


def _is_alive(pid: int) -> bool:
    try:
        if pid != os.getpid():  # another one is of the pool prefork, which Windows has not
            os.kill(pid, 0)
    except OSError:
        return False
    return True
