"""A background thread for writes, so that a slow disk doesn't block the event loop.

After `hand_over`, the event loop waits while the thread fills the LMDB transaction, so the store
needs no lock and the thread doesn't contend for the GIL on every record. The loop then continues to
handle frames, ticks and HTTP requests while the thread writes and fsyncs the data.
"""

import asyncio
import threading
import time
from collections.abc import Callable
from queue import SimpleQueue

from broker.system.background import daemon_thread
from raftlog.store.pending_write import PendingWrite


class WriteThread:
    """Performs one write at a time in a background thread."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        done: Callable[[float], None],
        failed: Callable[[Exception], None],
    ) -> None:
        """Set up the callbacks, which run on `loop`.

        `done` receives the duration of each successful write in seconds, and `failed` receives the
        exception of a failed write.
        """
        self._loop, self._done, self._failed = loop, done, failed
        self._writes: SimpleQueue[PendingWrite | None] = SimpleQueue()
        self._filled: SimpleQueue[None] = SimpleQueue()
        self._pending: PendingWrite | None = None
        self._error: Exception | None = None
        self._thread: threading.Thread | None = None

    def hand_over(self, write: PendingWrite) -> None:
        """Start a background write. Until `done` is called, the store is read-only."""
        assert self._pending is None, "a write is already in progress"
        if self._thread is None:
            self._thread = daemon_thread(self._run, "raftmq-write")
            self._thread.start()
        self._pending = write
        self._writes.put(write)
        if write.fills:
            self._filled.get()

    def close(self, timeout_s: float | None = None) -> bool:
        """Wait for the current write and complete it without calling `done`.

        Return whether it finished in time. Only then may the store be written to or closed.
        """
        thread, self._thread = self._thread, None
        if thread is not None:
            self._writes.put(None)
            thread.join(timeout_s)
            if thread.is_alive():
                return False
        write, self._pending = self._pending, None
        if write is not None and self._error is None:
            write.end()
        return True

    def _run(self) -> None:
        while (write := self._writes.get()) is not None:
            began = time.perf_counter()
            self._sync(write)
            self._loop.call_soon_threadsafe(self._end, time.perf_counter() - began)

    def _sync(self, write: PendingWrite) -> None:
        is_awaited = write.fills

        def filled() -> None:
            nonlocal is_awaited
            if is_awaited:
                is_awaited = False
                self._filled.put(None)

        try:
            write.sync(filled)
        except Exception as error:  # noqa: BLE001  re-raised in the event loop
            self._error = error
        filled()

    def _end(self, taken_s: float) -> None:
        write, self._pending = self._pending, None
        if write is None:
            return  # the thread has been closed
        try:
            if self._error is not None:
                raise self._error
            write.end()
        except Exception as error:  # noqa: BLE001  the node stops on any write error
            self._failed(error)
        else:
            self._done(taken_s)
