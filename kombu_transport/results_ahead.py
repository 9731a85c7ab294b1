"""Keeps a task running at the broker until the result that its worker sent ahead is stored.

    the task's process   sends the result: marks the task --confirmed--> removes the mark
    the main process     hears of the success --the mark is gone--> tells the broker of the end
                                              '--the marking process is dead--> looks for the result

So a result that is lost with its process leaves a lost task, which gets an end. The marks are in
memory that the processes of a pool share: a process id in the place that a task's id hashes to.
"""

from __future__ import annotations

import logging
import mmap
import os
import threading
import time
import zlib
from collections import Counter, deque
from collections.abc import Callable
from typing import Final, NamedTuple

logger = logging.getLogger(__name__)

PLACES: Final = 1 << 18
"""Two tasks whose results are on their way at once rarely share a place. Then one may end early."""
LOOK_S: Final = 0.01
ASK_AFTER_S: Final = 1.0
"""A dead process may have sent the result. After this time its node has stored it."""
STOP_S: Final = 2.0
"""How long a worker that stops waits for these ends. The next worker ends the others."""


class _Waiting(NamedTuple):
    """A task that has succeeded, and whose result is on its way."""

    place: int
    since: float
    end: Callable[[], None]
    end_unstored: Callable[[], None]


class _Marks:
    """The marks of this worker, and in its main process the tasks that wait."""

    pids: memoryview | None = None
    own: Counter[int] = Counter()  # noqa: RUF012  operations of this process, by place
    waiting: deque[_Waiting] = deque()  # noqa: RUF012
    wanted: threading.Event | None = None  #: wakes the thread that looks at them


def share_marks(**_: object) -> None:
    """Make room for the marks. This is a receiver of `worker_init`: the pool forks later."""
    _Marks.pids = memoryview(mmap.mmap(-1, 4 * PLACES)).cast("I")


def place_of(task_id: object) -> int:
    return zlib.crc32(str(task_id).encode(errors="replace")) % PLACES


def mark(place: int, by: int) -> None:
    """Count an operation that was sent for a task (1), or that is done (-1). Hold a lock."""
    pids, own = _Marks.pids, _Marks.own
    if pids is None:
        return
    own[place] += by
    if own[place] > 0:
        pids[place] = os.getpid()
        return
    del own[place]
    if pids[place] == os.getpid():
        pids[place] = 0


def end_when_stored(
    task_id: str, end: Callable[[], None], end_unstored: Callable[[], None]
) -> None:
    """Call `end` as soon as nothing of this task is on its way, perhaps in another thread.

    end_unstored: is called before, if the process died that was to store the result.
    """
    place = place_of(task_id)
    if _Marks.pids is None or not _Marks.pids[place]:
        end()
        return
    _Marks.waiting.append(_Waiting(place, time.monotonic(), end, end_unstored))
    if _Marks.wanted is None:
        _Marks.wanted = threading.Event()
        threading.Thread(
            target=_look, args=(_Marks.wanted,), name="raftmq-ends", daemon=True
        ).start()
    if not _Marks.wanted.is_set():
        _Marks.wanted.set()


def wait_for_ends() -> None:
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
    pids, now = _Marks.pids, time.monotonic()
    assert pids is not None
    if pid := pids[task.place]:
        if now - task.since < ASK_AFTER_S:
            return task
        if _is_alive(pid):
            return task._replace(since=now)
        try:
            task.end_unstored()
        except Exception:  # of the result backend
            logger.exception("Cannot end a task whose process died with its result yet")
            return task._replace(since=time.monotonic())
        pids[task.place] = 0
    task.end()
    return None


def _is_alive(pid: int) -> bool:
    try:
        if pid != os.getpid():  # another one is of the pool prefork, which Windows has not
            os.kill(pid, 0)
    except OSError:
        return False
    return True
