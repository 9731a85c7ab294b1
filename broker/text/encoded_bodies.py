"""Decompresses message bodies and results, so that an erasure can search them.

Kombu is not used, because a node may not have it, and its decoders have no limit on their output.
"""

import bz2
import lzma
import zlib
from collections.abc import Callable, Mapping
from compression import zstd
from typing import Any, Final, NamedTuple

DECOMPRESSED_MAX: Final = 4 << 20
"""Size at which decompression stops, because it blocks the node's event loop."""
RESULT_MARKER: Final = b"\0celery-compressed\0"
"""Starts a compressed Celery result. The content type and a null byte follow."""
READABLE_TYPES: Final = frozenset(
    f"application/{name}" for name in ("json", "x-python-serialize", "x-msgpack", "x-yaml")
)
"""The content types of Kombu's serializers, which store strings as they are."""
DECOMPRESSORS: Final[Mapping[str, Callable[[], Any]]] = {
    "application/x-gzip": zlib.decompressobj,
    "application/x-bz2": bz2.BZ2Decompressor,
    "application/x-lzma": lambda: lzma.LZMADecompressor(memlimit=128 << 20),
    "application/zstd": zstd.ZstdDecompressor,
}
"""Kombu's compression methods that need only the standard library, by content type."""


class Searchable(NamedTuple):
    data: bytes
    is_whole: bool  #: false if a phrase may be present although `data` lacks it


def searchable_body(
    properties: Mapping[str, Any], headers: Mapping[str, Any], body: bytes
) -> Searchable:
    """Return what can be searched of a message's body."""
    found = Searchable(body, True)
    if method := headers.get("compression"):
        found = _decompress(body, str(method))
    kind = properties.get("content_type")
    if not (found.is_whole and kind and headers.get("task")):
        return found
    if kind == "application/json":  # an encrypting serializer may keep this type
        return Searchable(found.data, found.data.lstrip().startswith((b"[", b"{")))
    return Searchable(found.data, str(kind) in READABLE_TYPES)


def searchable_result(value: bytes) -> Searchable | None:
    """Return what can be searched of a result, or None if its compression method is unknown."""
    if not value.startswith(RESULT_MARKER):
        return Searchable(value, True)
    kind, _, body = value.removeprefix(RESULT_MARKER).partition(b"\0")
    method = kind.decode(errors="replace")
    return _decompress(body, method) if method in DECOMPRESSORS else None


def _decompress(body: bytes, method: str) -> Searchable:
    if method not in DECOMPRESSORS:
        return Searchable(b"", False)
    decompressor = DECOMPRESSORS[method]()
    try:
        data = decompressor.decompress(body, DECOMPRESSED_MAX + 1)
    except zlib.error, OSError, lzma.LZMAError, zstd.ZstdError:
        return Searchable(b"", False)
    return Searchable(data, decompressor.eof and len(data) <= DECOMPRESSED_MAX)
