"""Tracks untrusted connections and chooses which to evict when there are too many.

The oldest connection of the address with the most connections is evicted. During a flood, clients
from other addresses can therefore still connect, and so can the newest connection from the flooding
address.
"""

import resource
import socket
from collections.abc import Collection, Iterator

FILES_SHARE = 5
"""Each port may use 1/`FILES_SHARE` of the process's file descriptors for untrusted connections."""

NETWORK_BYTES = 8
"""Bytes of an IPv6 address that identify its source, because one host may control a whole /64."""


def source_of(address: str) -> str:
    """Return the key that identifies a source: its IPv4 address or its IPv6 network."""
    if ":" not in address:
        return address
    try:
        packed = socket.inet_pton(socket.AF_INET6, address.partition("%")[0])
    except OSError:
        return address
    if packed.startswith(bytes(10) + b"\xff\xff"):
        return socket.inet_ntoa(packed[12:])
    return packed[:NETWORK_BYTES].hex()


def share_of_files(most: int) -> int:
    """Return `most`, capped so that untrusted connections cannot use up all file descriptors."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return most if limit == resource.RLIM_INFINITY else max(1, min(most, limit // FILES_SHARE))


class UnknownConnections[T]:
    """Untrusted connections, grouped by source address and ordered by arrival."""

    def __init__(self) -> None:
        self._sources: dict[T, str] = {}
        self._by_source: dict[str, dict[T, None]] = {}
        self._by_count: dict[int, dict[str, None]] = {}  #: number of connections -> sources
        self._most = 0  #: the highest key of `_by_count`, or 0 if it is empty

    def __len__(self) -> int:
        return len(self._sources)

    def __contains__(self, each: T) -> bool:
        return each in self._sources

    def __iter__(self) -> Iterator[T]:
        return iter(self._sources)

    def add(self, each: T, address: str) -> None:
        """Add a connection from the given address."""
        source = source_of(address)
        self._sources[each] = source
        same = self._by_source.setdefault(source, {})
        same[each] = None
        self._count(source, len(same) - 1, len(same))

    def discard(self, each: T) -> None:
        """Remove a connection that has become trusted or has closed."""
        source = self._sources.pop(each, None)
        if source is None:
            return
        same = self._by_source[source]
        del same[each]
        if not same:
            del self._by_source[source]
        self._count(source, len(same) + 1, len(same))

    @property
    def first(self) -> T:
        """The next connection to evict."""
        return next(iter(self.largest_group()))

    def largest_group(self) -> Collection[T]:
        """Return the connections of the source that has the most connections, oldest first."""
        return self._by_source[next(iter(self._by_count[self._most]))]

    def _count(self, source: str, before: int, after: int) -> None:
        if before:
            same = self._by_count[before]
            del same[source]
            if not same:
                del self._by_count[before]
        if after:
            self._by_count.setdefault(after, {})[source] = None
        if after > self._most or self._most not in self._by_count:
            self._most = after
