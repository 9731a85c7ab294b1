"""Formats terminal output as aligned tables and name-value lists."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import count
from typing import Any

import msgspec

from broker.wire.status import printable

Cell = str | int | float | bool | None
Columns = Mapping[str, Callable[[Any], Cell]]
"""Maps each column header to a function that returns an item's cell in that column."""


MIN_CELL_WIDTH = 36
"""Minimum width of a truncated cell. It fits a task id and most names."""
KEPT_COLUMNS = 2  #: leading columns that identify the row and are never dropped
_EMPTY_CELLS = ("-", "", "0", "0.0", "no")


def table(
    headers: Sequence[str],
    rows: Sequence[Sequence[Cell]],
    width: int | None = None,
    kept: int = KEPT_COLUMNS,
) -> str:
    """Format rows as a table, with numeric columns right-aligned.

    The table is fitted to `width`, which defaults to the terminal width, by truncating long cells,
    then dropping columns that have only empty or zero values, and then dropping columns from the
    right. A final line lists the dropped columns. The first `kept` columns are never dropped.
    """
    texts = [[_text(cell) for cell in row] for row in rows]
    columns = [
        _Column(header, [row[i] for row in texts], all(_is_number(row[i]) for row in rows))
        for i, header in enumerate(headers)
    ]
    width = terminal_width() if width is None else width
    missing = _fit(columns, width, kept) if width and rows else []
    lines = [
        "  ".join(cells).rstrip()
        for cells in zip(*(column.lines(bool(rows)) for column in columns), strict=True)
    ]
    if missing:
        lines.append(f"(hidden to fit: {', '.join(missing)})")
    return "\n".join(lines)


def format_item_table(seen: Iterable[Any], columns: Columns, kept: int = KEPT_COLUMNS) -> str:
    """Format a table with one row per item. The first `kept` columns are never dropped."""
    rows = [[cell(each) for cell in columns.values()] for each in seen]
    return table(tuple(columns), rows, kept=kept)


def format_listing(
    seen: Sequence[Any], columns: Columns, total: int, *, numbered: bool = False
) -> list[str]:
    """Return the output lines for a table of items, or [] if there are no items.

    The table is preceded by a blank line. If `total` exceeds the number of items, it is followed by
    the number omitted.
    """
    if not seen:
        return []
    if numbered:
        places = count(1)
        columns = {"NEXT": lambda _: next(places), **columns}
    more = [f"... and {total - len(seen):,} more"] if total > len(seen) else []
    return ["", format_item_table(seen, columns), *more]


def terminal_width() -> int | None:
    """Return the terminal width, honoring `COLUMNS`, or None if stdout is not a terminal."""
    return shutil.get_terminal_size().columns if sys.stdout.isatty() else None


@dataclass(slots=True)
class _Column:
    header: str
    cells: list[str]
    is_number: bool

    @property
    def width(self) -> int:
        return max(map(len, (self.header, *self.cells)))

    def lines(self, has_rows: bool) -> list[str]:
        width, at_right = self.width, self.is_number and has_rows
        texts = (self.header, *self.cells)
        return [text.rjust(width) if at_right else text.ljust(width) for text in texts]

    def cut(self, width: int) -> None:
        self.cells = [c if len(c) <= width else c[: width - 1] + "…" for c in self.cells]


def _fit(columns: list[_Column], width: int, kept: int) -> list[str]:
    """Truncate and drop columns to fit `width`. Return the headers of the dropped columns."""

    def excess() -> int:
        return sum(column.width + 2 for column in columns) - 2 - width

    for column in sorted(columns, key=lambda column: -column.width):
        if excess() > 0 and column.width > MIN_CELL_WIDTH:
            column.cut(max(MIN_CELL_WIDTH, column.width - excess()))
    order = [column.header for column in columns]
    missing = []
    for says_nothing in (True, False):
        for column in columns[: kept - 1 : -1]:
            if excess() > 0 and (not says_nothing or set(column.cells) <= set(_EMPTY_CELLS)):
                columns.remove(column)
                missing.append(column.header)
    return sorted(missing, key=order.index)


def fields(cells: Iterable[tuple[str, Cell]]) -> list[str]:
    """Format name-value pairs as aligned lines, skipping values that are None."""
    known = [(name, cell) for name, cell in cells if cell is not None]
    width = max(len(name) for name, _ in known) + 2
    return [f"{name:<{width}}{_text(cell)}" for name, cell in known]


def _is_number(cell: Cell) -> bool:
    return isinstance(cell, int | float) and not isinstance(cell, bool)


def _text(cell: Cell) -> str:
    if cell is None:
        return "-"
    if isinstance(cell, bool):
        return "yes" if cell else "no"
    return printable(str(cell))


def pairs(values: dict[str, Any]) -> str:
    """Format a dict of arguments or settings as `name=value` pairs for a single cell."""
    return ", ".join(
        f"{name}={value if isinstance(value, str) else msgspec.json.encode(value).decode()}"
        for name, value in values.items()
    )


def ranges_text(numbers: list[int]) -> str:
    """Format sorted numbers, collapsing consecutive ones into ranges, as in "0-3,7"."""
    parts: list[list[int]] = []
    for number in numbers:
        if parts and parts[-1][-1] == number - 1:
            parts[-1] = [parts[-1][0], number]
        else:
            parts.append([number])
    return ",".join("-".join(map(str, part)) for part in parts) or "-"


def kind_text(seen: Any, *flags: str) -> str:
    """Return which of `flags` are set on a queue or exchange as text, or "transient" if none is."""
    words = [flag.replace("_", "-") for flag in flags if getattr(seen, flag)]
    return ", ".join(words) or "transient"
