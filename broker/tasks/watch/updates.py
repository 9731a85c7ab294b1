"""The iterator that `watch()` returns."""

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Self
lazy import asyncio

from msgspec.structs import replace

from broker.tasks.watch.watcher import Watched, Watcher
from broker.tasks.workflow.status_views import WorkflowStatus


class WorkflowUpdates:
    """Yields a workflow's status whenever it has changed, in a `for` or an `async for` loop.

    It keeps only the latest status, so a slow loop skips some. The last one has `is_finished` set.
    The workflow is followed from the first iteration until the iterator is closed or discarded.
    """

    def __init__(self, id: str, get_watcher: Callable[[], Watcher]) -> None:
        self._id, self._get_watcher = id, get_watcher
        self._source: tuple[Watcher, Watched] | None = None
        self._last: WorkflowStatus | None = None
        self._notify: Callable[[], object] | None = None
        self._is_closed = False

    def __iter__(self) -> Self:
        return self

    def __aiter__(self) -> Self:
        return self

    def __next__(self) -> WorkflowStatus:
        while not self._is_closed:
            changed = threading.Event()
            self._notify = changed.set
            if (status := self._take()) is not None:
                return status
            changed.wait()
        raise StopIteration

    async def __anext__(self) -> WorkflowStatus:
        loop, changed = asyncio.get_running_loop(), asyncio.Event()
        self._notify = lambda: loop.call_soon_threadsafe(changed.set)
        try:
            while not self._is_closed:
                changed.clear()
                if (status := self._take()) is not None:
                    return status
                await changed.wait()
        finally:
            self._notify = None
        raise StopAsyncIteration

    def close(self) -> None:
        """Stop watching. This ends a loop that is waiting in another thread or asyncio task."""
        self._is_closed = True
        source, self._source = self._source, None
        if source is not None:
            source[0].remove(source[1], self)
        self.wake()

    async def aclose(self) -> None:
        """The same as `close`, for `contextlib.aclosing`."""
        self.close()

    def wake(self) -> None:
        if (notify := self._notify) is not None:
            with suppress(RuntimeError):  # the event loop is closed
                notify()

    def _take(self) -> WorkflowStatus | None:
        """Return the status if it is new, or else None once a change is certain to call `wake`."""
        while not self._is_closed:
            watcher, watched = self._source or self._subscribe()
            is_over, error = watcher.is_closed, watched.error  # set after the last status
            if (status := self._unless_repeated(watched.status)) is not None:
                if status.is_finished:
                    self.close()
                return status
            if error is not None:
                self.close()
                raise error
            if not is_over:
                return None
            self._source = None  # the process has forked
        self.wake()
        return None

    def _subscribe(self) -> tuple[Watcher, Watched]:
        while True:
            watcher = self._get_watcher()
            if (watched := watcher.add(self._id, self)) is not None:
                self._source = watcher, watched
                return watcher, watched

    def _unless_repeated(self, status: WorkflowStatus | None) -> WorkflowStatus | None:
        if status is not None and self._last is not None and status.done < self._last.done:
            # A reading lacks the runs that have left the history.
            done, total = self._last.done, status.total
            status = replace(status, done=done, total=total and max(total, done))
        if status is None or status == self._last:
            return None
        self._last = status
        return status
