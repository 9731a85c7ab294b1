"""An index of the archive blocks that may contain a key, using about five bytes per result.

Each block has a fingerprint table with 2,048 cells and at most one key per cell. Eleven bits of a
key's digest select its cell, and another 23 bits form its fingerprint. The index stores these
tables as the columns of a matrix, so a restart copies each table in bulk and a lookup scans a
single row. A matrix has a separate plane for each byte of the fingerprint, because searching for
one byte is much faster than searching for three, and every result write includes a lookup.

With 12 million results in a shard, one in 1,400 lookups of an unknown key reads a block needlessly.
"""

from collections.abc import Iterable, KeysView
from typing import Final

CELLS: Final = 2048
FINGERPRINT_BYTES: Final = 3
TABLE_BYTES: Final = CELLS * FINGERPRINT_BYTES
COLUMNS: Final = 128
COLUMNS_MAX: Final = 1024
"""Minimum and maximum number of blocks per matrix. The index grows and shrinks by whole matrices,
and a new matrix has a quarter as many columns as are in use.
"""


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
    def __init__(self, columns: int) -> None:
        self.columns = columns
        self.planes = [bytearray(CELLS * columns) for _ in range(FINGERPRINT_BYTES)]
        self.blocks = [0] * columns  #: block id by column; 0 for a free column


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
            columns = COLUMNS * max(1, min(len(self) // 4, COLUMNS_MAX) // COLUMNS)
            self._matrices.append(matrix := _Matrix(columns))
            self._free = [(matrix, column) for column in range(columns)]
        matrix, column = self._places[block] = self._free.pop()
        matrix.blocks[column] = block
        for at, plane in enumerate(matrix.planes):
            plane[column :: matrix.columns] = table[at::FINGERPRINT_BYTES]

    def remove(self, block: int) -> None:
        matrix, column = self._places.pop(block)
        matrix.blocks[column] = 0
        self._free.append((matrix, column))
        if not any(matrix.blocks):
            self._matrices.remove(matrix)
            self._free = [place for place in self._free if place[0] is not matrix]

    def candidates(self, key: bytes) -> list[int]:
        """Return the blocks that have this key's fingerprint in its cell."""
        cell, wanted, found = cell_of(key), _fingerprint(key), list[int]()
        searched = 1 if wanted[1] else 0  # a zero byte would match every empty cell
        byte, last = wanted[searched], wanted[2]
        for matrix in self._matrices:
            planes, start = matrix.planes, cell * matrix.columns
            find, lasts, end = planes[searched].find, planes[2], start + matrix.columns
            at = start - 1
            while (at := find(byte, at + 1, end)) >= 0:
                is_match = lasts[at] == last and planes[1 - searched][at] == wanted[1 - searched]
                if is_match and (block := matrix.blocks[at - start]):
                    found.append(block)
        return found
