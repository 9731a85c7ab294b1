"""Measures how full the stored schedules are, for health checks.

Schedule entries are hashed into cached values (see `broker.client.schedule_store`), so the largest
value is the first to reject one. Sizes are not part of the state, and are read from the log.
"""

from typing import Final

from broker.core.shard.shard import Shard
from broker.services.cache.machine import CacheMachine
from broker.wire.cache import ENTRIES_CACHE
from broker.wire.placement import cache_key

KEYS_PER_STEP: Final = 64
BYTES_PER_STEP: Final = 256 << 10


class ScheduleMeter:
    """Sweeps a shard's schedule values repeatedly, and reads only those that have changed."""

    def __init__(self) -> None:
        self._after = b""
        self._sizes: dict[int, int] = {}  #: of the values in this sweep, by command ID
        self._previous_sizes: dict[int, int] = {}
        self._largest = self._previous_largest = (0, "")

    def step(self, shard: Shard) -> tuple[int, str]:
        """Continue the sweep, and return the size and the virtual host of the largest value."""
        cache, read = shard.machine[CacheMachine], 0
        for _ in range(KEYS_PER_STEP):
            if not (keys := cache.scan(b"", self._after, 1)):
                self._previous_sizes, self._previous_largest = self._sizes, self._largest
                self._after, self._sizes, self._largest = b"", {}, (0, "")
                break
            key = self._after = keys[0]
            vhost = key.partition(b"\0")[0].decode()
            prefix = cache_key(vhost, ENTRIES_CACHE, "")
            if not key.startswith(prefix):  # skip to the schedules, or to the next virtual host
                self._after = prefix if key < prefix else f"{vhost}\1".encode()
            elif (stored := cache.stored_value(key)) is not None and stored.id:
                if (size := self._previous_sizes.get(stored.id)) is None:
                    size = len(shard.read_value_command(stored.id, cache=False).value)
                    read += size
                self._sizes[stored.id] = size
                self._largest = max(self._largest, (size, vhost))
                if read >= BYTES_PER_STEP:
                    break
        return max(self._largest, self._previous_largest)
