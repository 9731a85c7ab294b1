"""Delays reporting a task as finished until its asynchronously written result is confirmed.

A pool process marks a task when it sends the result, and clears the mark when the result is
confirmed. The main process reports the task as finished only once the mark is cleared. If the pool
process dies first, the main process checks whether the result was stored.

If a result is lost with its process, the task is therefore treated as lost and still reaches a
final state. The marks are in the pool's shared memory: each is a process id in the slot that the
task id hashes to.
"""

from __future__ import annotations

import os
import threading
import time
import zlib
from collections import Counter, deque
from collections.abc import Callable
from typing import Final, NamedTuple

from kombu_transport.runtime import shared_memory
from kombu_transport.runtime.shared_memory import RESULT_SLOTS

POLL_INTERVAL_S: Final = 0.01
LIVENESS_CHECK_S: Final = 1.0
"""Seconds to wait for a result's confirm before checking whether its process is still alive.

By then, any result that the process sent has been stored.
"""
STOP_S: Final = 2.0
"""Seconds that a stopping worker waits for unconfirmed results.

Tasks whose results are still unconfirmed after that are finalized by another worker.
"""


class _PendingTask(NamedTuple):
    """A successful task whose result is not yet confirmed."""

    place: int
    since: float
    on_stored: Callable[[], None]
    on_process_died: Callable[[], None]


class _Marks:
    """Tracks this process's unconfirmed results.

    In the main process, it also holds the tasks whose results are awaiting confirmation.
    """

    own: Counter[int] = Counter()  # noqa: RUF012  this process's pending writes, by slot
    waiting: deque[_PendingTask] = deque()  # noqa: RUF012
    wakeup: threading.Event | None = None  #: wakes the polling thread


def result_slot(task_id: object) -> int:
    """Return the shared-memory slot that tracks a task's unconfirmed result.

    If two tasks share a slot, which is rare, one may be reported as finished too early.
    """
    return zlib.crc32(str(task_id).encode(errors="replace")) % RESULT_SLOTS


def mark(place: int, by: int) -> None:
    """Adjust the number of unconfirmed results in a shared-memory slot.

    `by` is 1 when a result is sent and -1 when it is done. The caller must hold a lock.
    """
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
    """Call `on_stored` once a task's result is confirmed, or `on_process_died` after a crash.

    The callback may run in any thread.
    """
    place, memory = result_slot(task_id), shared_memory.current
    if memory is None or not memory.result_pids[place]:
        on_stored()
        return
    _Marks.waiting.append(_PendingTask(place, time.monotonic(), on_stored, on_process_died))
    if _Marks.wakeup is None:
        _Marks.wakeup = threading.Event()
        threading.Thread(
            target=_poll_pending, args=(_Marks.wakeup,), name="raftmq-ends", daemon=True
        ).start()
    if not _Marks.wakeup.is_set():
        _Marks.wakeup.set()


def wait_for_pending() -> None:
    """Wait up to `STOP_S` seconds for pending results before the worker disconnects."""
    until = time.monotonic() + STOP_S
    while _Marks.waiting and time.monotonic() < until:
        time.sleep(POLL_INTERVAL_S)


def _poll_pending(wanted: threading.Event) -> None:
    waiting = _Marks.waiting
    while wanted.wait():
        time.sleep(POLL_INTERVAL_S)
        wanted.clear()
        for _ in range(len(waiting)):
            if (later := _try_to_finish(waiting[0])) is not None:
                waiting.append(later)
            waiting.popleft()
        if waiting:
            wanted.set()


def _try_to_finish(task: _PendingTask) -> _PendingTask | None:
    """Run a task's callback if the outcome is known. Otherwise, return the task to check later."""
    assert shared_memory.current is not None
    pids, now = shared_memory.current.result_pids, time.monotonic()
    if not (pid := pids[task.place]):
        task.on_stored()
    elif now - task.since < LIVENESS_CHECK_S:
        return task
    elif _is_alive(pid):
        return task._replace(since=now)
    else:
        pids[task.place] = 0
        task.on_process_died()
    return None


def _is_alive(pid: int) -> bool:
    try:
        if pid != os.getpid():  # other pids come from the prefork pool, which Windows lacks
            os.kill(pid, 0)
    except OSError:
        return False
    return True
