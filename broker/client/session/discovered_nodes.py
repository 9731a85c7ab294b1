"""The last known cluster members for each URL's node list, shared by all clients in the process.

This lets a new session connect even if the nodes in the URL are down or no longer exist. A process
can also pass them on to children that it started before it connected, such as a worker's pool.
"""

import os
import struct
import zlib
from typing import Final

import msgspec

_Url = tuple[str, ...]
_HEADER: Final = struct.Struct("<II")  # length and checksum, because a child reads without a lock

_by_url: dict[_Url, list[str]] = {}
_area: memoryview | None = None
_writer: int | None = None  #: a process ID, so that a forked child does not write


def share(area: memoryview, *, is_writer: bool) -> None:
    """Use shared memory, which the parent writes and its children read."""
    global _area, _writer
    _area, _writer = area, os.getpid() if is_writer else None


def remember(url: _Url, nodes: list[str]) -> None:
    _by_url[url] = nodes
    if _area is not None and os.getpid() == _writer:
        data = msgspec.json.encode(list(_by_url.items()))
        if len(record := _HEADER.pack(len(data), zlib.crc32(data)) + data) <= len(_area):
            _area[: len(record)] = record


def recall(url: _Url) -> list[str]:
    return [*_by_url.get(url, ()), *_of_parent().get(url, ())]


def _of_parent() -> dict[_Url, list[str]]:
    if _area is None:
        return {}
    length, checksum = _HEADER.unpack_from(_area)
    data = bytes(_area[_HEADER.size :][:length])
    if not data or zlib.crc32(data) != checksum:
        return {}
    return dict(msgspec.json.decode(data, type=list[tuple[_Url, list[str]]]))
