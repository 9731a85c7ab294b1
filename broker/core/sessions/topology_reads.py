"""Linearizable reads of the metadata shard, for operations that need the latest topology.

Callers register a callback with `wait`, and `begin` starts one Raft ReadIndex request for all of
them. The callbacks are ready once this node has applied the log up to the returned index. If there
is no leader or the response is lost, `retry_reads` queues them for another request.
"""

from collections.abc import Callable

from broker.core.shard.shard import Shard
from raftlog.errors import ReadRefused

type ReadCallback = Callable[[], None]
"""A callback to run once this node has the latest topology."""


class TopologyReads:
    """Defers operations until the local replica of the metadata shard is up to date."""

    def __init__(self, shard_zero: Shard) -> None:
        self._shard = shard_zero
        self._waiting: list[ReadCallback] = []
        self._in_progress: dict[int, list[ReadCallback]] = {}
        """The callbacks that are waiting for each read in progress, by read number."""
        self._granted: list[tuple[int, int]] = []  # (read context, read index)
        self._count = 0

    def __bool__(self) -> bool:
        """Return whether any callback is waiting for `begin` or `take_ready`."""
        return bool(self._waiting or self._granted)

    def wait(self, then: ReadCallback) -> None:
        """Register a callback to run after the next read completes."""
        self._waiting.append(then)

    def begin(self) -> None:
        """Start one ReadIndex request for all waiting callbacks."""
        if self._waiting:
            self._count += 1
            self._in_progress[self._count], self._waiting = self._waiting, []
            try:
                self._shard.raft.read_index(self._count)
            except ReadRefused:
                pass  # no leader; `retry_reads` will retry

    def grant(self, context: object, index: int) -> None:
        """Record that the read `context` can be served once the log is applied up to `index`."""
        assert isinstance(context, int)
        self._granted.append((context, index))

    def take_ready(self) -> list[ReadCallback]:
        """Remove and return the callbacks whose read index has been applied."""
        served: list[ReadCallback] = []
        later = []
        for context, index in self._granted:
            if index > self._shard.applied:
                later.append((context, index))
            else:
                served += self._in_progress.pop(context, ())
        self._granted = later
        return served

    def retry_reads(self) -> None:
        """Abandon all unfinished reads and move their callbacks to the next read."""
        waiting = [item for items in self._in_progress.values() for item in items]
        self._in_progress.clear()
        self._waiting = waiting + self._waiting
