"""An index of the archive blocks that may contain a key, using about five bytes per result.

Each block has a fingerprint table with 2,048 cells and at most one key per cell. Eleven bits of a
key's digest select its cell, and another 23 bits form its fingerprint. The index stores these
tables as the columns of a matrix, so a restart copies each table in bulk and a lookup scans a
single row.

With 12 million results in a shard, one in 1,400 lookups of an unknown key reads a block needlessly.
"""

from __future__ import annotations

from collections.abc import Iterable, KeysView
from typing import Final

CELLS: Final = 2048
FINGERPRINT_BYTES: Final = 3
TABLE_BYTES: Final = CELLS * FINGERPRINT_BYTES
COLUMNS: Final = 128
"""Number of blocks per matrix. The index grows and shrinks by whole matrices."""
_ROW_BYTES: Final = COLUMNS * FINGERPRINT_BYTES


def cell_of(key: bytes) -> int:
    return (key[0] | key[1] << 8) % CELLS


def _fingerprint(key: bytes) -> bytes:
    """Return a key's fingerprint. One bit is always set, so that no key matches an empty cell."""
    return bytes((key[2] | 1, key[3], key[4]))


def table_of(keys: Iterable[bytes]) -> bytes:
    """Build the fingerprint table for a block's keys, which must all be in different cells."""
    table = bytearray(TABLE_BYTES)
    for key in keys:
        at = cell_of(key) * FINGERPRINT_BYTES
        assert not table[at]
        table[at : at + FINGERPRINT_BYTES] = _fingerprint(key)
    return bytes(table)


class _Matrix:
    def __init__(self) -> None:
        self.rows = bytearray(CELLS * _ROW_BYTES)
        self.blocks = [0] * COLUMNS  #: block id by column; 0 for a free column


class KeyIndex:
    def __init__(self) -> None:
        self._matrices: list[_Matrix] = []
        self._places: dict[int, tuple[_Matrix, int]] = {}  #: block id -> matrix and column
        self._free: list[tuple[_Matrix, int]] = []

    def __len__(self) -> int:
        """Return the number of indexed blocks."""
        return len(self._places)

    def blocks(self) -> KeysView[int]:
        return self._places.keys()

    def add(self, block: int, table: bytes) -> None:
        if not self._free:
            self._matrices.append(matrix := _Matrix())
            self._free = [(matrix, column) for column in range(COLUMNS)]
        matrix, column = self._places[block] = self._free.pop()
        matrix.blocks[column] = block
        for at in range(FINGERPRINT_BYTES):
            start = column * FINGERPRINT_BYTES + at
            matrix.rows[start::_ROW_BYTES] = table[at::FINGERPRINT_BYTES]

    def remove(self, block: int) -> None:
        matrix, column = self._places.pop(block)
        matrix.blocks[column] = 0
        self._free.append((matrix, column))
        if not any(matrix.blocks):
            self._matrices.remove(matrix)
            self._free = [place for place in self._free if place[0] is not matrix]

    def candidates(self, key: bytes) -> list[int]:
        wanted, found = _fingerprint(key), list[int]()
        start = cell_of(key) * _ROW_BYTES
        end = start + _ROW_BYTES
        for matrix in self._matrices:
            at = matrix.rows.find(wanted, start, end)
            while at >= 0:
                column, misaligned = divmod(at - start, FINGERPRINT_BYTES)
                if not misaligned and matrix.blocks[column]:
                    found.append(matrix.blocks[column])
                at = matrix.rows.find(wanted, at + 1, end)
        return found
