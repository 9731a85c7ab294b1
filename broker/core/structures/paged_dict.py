"""An ordered mapping from digests to bytes that can grow and be copied without long pauses.

A plain dict of 250,000 items stalls for tens of milliseconds when it grows or is copied. This
mapping stores its items in small pages, so no operation touches all of them.
"""

from collections.abc import Iterator
from itertools import chain
from typing import Final

PAGE_ITEMS: Final = 1024
PARTITIONS: Final = 64


class _Page:
    __slots__ = ("is_shared", "items")

    def __init__(self) -> None:
        self.items: dict[bytes, bytes] = {}
        self.is_shared = False  #: a snapshot refers to `items`

    def writable(self) -> dict[bytes, bytes]:
        if self.is_shared:
            self.items, self.is_shared = self.items.copy(), False
        return self.items


class PagedDict:
    """An insertion-ordered mapping. The first byte of its keys must be evenly distributed."""

    def __init__(self) -> None:
        self._last = _Page()
        self._pages = {self._last: None}
        self._page_of: list[dict[bytes, _Page]] = [{} for _ in range(PARTITIONS)]
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __contains__(self, key: bytes) -> bool:
        return key in self._page_of[key[0] % PARTITIONS]

    def __iter__(self) -> Iterator[bytes]:
        return chain.from_iterable(page.items for page in self._pages)

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        return chain.from_iterable(page.items.items() for page in self._pages)

    def get(self, key: bytes) -> bytes | None:
        page = self._page_of[key[0] % PARTITIONS].get(key)
        return None if page is None else page.items[key]

    def __setitem__(self, key: bytes, value: bytes) -> None:
        partition = self._page_of[key[0] % PARTITIONS]
        page = partition.get(key)
        if page is None:
            if len(self._last.items) >= PAGE_ITEMS:
                self._last = _Page()
                self._pages[self._last] = None
            page = partition[key] = self._last
            self._count += 1
        page.writable()[key] = value

    def pop(self, key: bytes) -> bytes:
        page = self._page_of[key[0] % PARTITIONS].pop(key)
        value = page.writable().pop(key)
        self._count -= 1
        if not page.items and page is not self._last:
            del self._pages[page]
        return value

    def snapshot(self) -> list[dict[bytes, bytes]]:
        """Return all items, in pages that later changes do not affect (copy on write)."""
        for page in self._pages:
            page.is_shared = True
        return [page.items for page in self._pages]
