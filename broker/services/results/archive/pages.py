"""Compresses an archive block's values in pages, so that a read decompresses only one page.

    `ResultsSeal.value`   msgpack [(first slot, zlib(msgpack [value, ...])), ...]

Only the leader compresses, so the replicated state does not depend on each node's zlib version.
"""

import zlib
from bisect import bisect_right
from typing import Final

import msgspec

from broker.services.results.records import KEY_BYTES, RECORD_BYTES, ResultRecord, unpack
from broker.wire.results import ResultsSeal

PAGE_BYTES: Final = 32 << 10
"""Uncompressed size at which a page is closed. It matches zlib's window size."""

_pages = msgspec.msgpack.Decoder(list[tuple[int, memoryview]])
_values = msgspec.msgpack.Decoder(list[bytes])


class PageWriter:
    def __init__(self) -> None:
        self._pages: list[tuple[int, bytes]] = []
        self._open: list[bytes] = []
        self._count = self._open_bytes = 0
        self.size = 0  #: total uncompressed size of the values

    def add(self, value: bytes) -> None:
        self._open.append(value)
        self._open_bytes += len(value)
        self.size += len(value)
        if self._open_bytes >= PAGE_BYTES:
            self._close_page()

    def finish(self) -> bytes:
        self._close_page()
        return msgspec.msgpack.encode(self._pages)

    def _close_page(self) -> None:
        if self._open:
            self._pages.append((self._count, zlib.compress(msgspec.msgpack.encode(self._open), 1)))
            self._count += len(self._open)
            self._open, self._open_bytes = [], 0


class BlockReader:
    """A reader for one archive block.

    It caches the most recently read page, because the results of a Celery group are adjacent.
    """

    def __init__(self, id: int, seal: ResultsSeal) -> None:
        self.id, self._seal = id, seal
        self._pages = _pages.decode(seal.value)
        self._page, self._values = -1, list[bytes]()

    def slot_of(self, key: bytes) -> int | None:
        at = -1
        while (at := self._seal.keys.find(key, at + 1)) >= 0:
            if not at % KEY_BYTES:
                return at // KEY_BYTES
        return None

    def record(self, slot: int) -> ResultRecord:
        return unpack(self._seal.records[slot * RECORD_BYTES : (slot + 1) * RECORD_BYTES])

    def value(self, slot: int) -> bytes:
        page = bisect_right(self._pages, slot, key=lambda each: each[0]) - 1
        first, data = self._pages[page]
        if page != self._page:
            self._page, self._values = page, _values.decode(zlib.decompress(data))
        return self._values[slot - first]
