"""The trailer that records the Python types in a cached value.

    MessagePack or JSON | description of the types | its length (4 bytes) | `_MARK`

A value that consists only of the format's own types has no trailer. Readers that do not ask for the
trailer get the value without it, so any MessagePack or JSON decoder can read what they receive.
"""

from typing import Final

_MARK: Final = b"\xc1raftmq types\x01"
_LENGTH_BYTES: Final = 4


def add_types(data: bytes, types: bytes) -> bytes:
    """Return an encoded value with the description of its types appended."""
    return b"".join((data, types, len(types).to_bytes(_LENGTH_BYTES, "big"), _MARK))


def split_types(stored: bytes) -> tuple[bytes, bytes]:
    """Return the encoded value and the description of its types, which is empty if it has none."""
    if stored.endswith(_MARK):
        end = len(stored) - len(_MARK) - _LENGTH_BYTES
        start = end - int.from_bytes(stored[end : end + _LENGTH_BYTES], "big")
        if 0 < start < end:
            return stored[:start], stored[start:end]
    return stored, b""
