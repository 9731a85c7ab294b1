"""Formats terminal output as aligned tables and name-value lists.

Output to a file or pipe is complete. On a terminal, a table that is too wide is changed in these
steps until it fits:

1. Task names, in a column whose header ends in TASK, are shortened. See `fit_output`.
2. Long text is truncated. Identifiers are not, because other commands take them as arguments.
   A failure cause is wrapped within its column, because it is both.
3. Columns are hidden: first the empty ones, then from the right. A final line lists them.
4. If the columns that must be kept are still too wide, each row continues on an indented line.
"""

import re
import shutil
import sys
import textwrap
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from itertools import count, zip_longest
from typing import Any

import msgspec

from broker.text.formatting import printable
from broker.text.short_names import shortest_endings

Cell = str | int | float | bool | None
Columns = Mapping[str, Callable[[Any], Cell]]
"""Maps each column header to a function that returns an item's cell in that column."""
Kept = int | Collection[str]
"""The columns that are never hidden: a number of leading columns, or their headers."""

MIN_CELL_WIDTH = 36  #: text is truncated to this width before a column is hidden
TIGHT_CELL_WIDTH = 24  #: and to this width before a row takes another line
KEPT_COLUMNS = 2  #: leading columns that identify the row and are never hidden
IDENTIFIERS = frozenset(
    {"APPLICATION", "DOMAIN", "ENTRY", "EXAMPLE", "EXCHANGE", "ID", "KEY", "NAME"}
    | {"NODE", "PAGE", "POLICY", "QUEUE", "TASK", "TO", "USER", "VHOST", "WORKER"}
)
"""The last words of the headers of columns that are never truncated."""
WRAPPED = "CAUSE"  #: the column whose text is wrapped instead of truncated
_EMPTY_CELLS = frozenset(("-", "", "0", "0.0", "no"))
_GAP = "  "
_CONTINUATION = "    "
_LINE_BREAK = re.compile(r"[\r\n]\s*")
_DOTTED_NAME = re.compile(r"[\w-]+(?:\.[\w-]+)+")
_short_names: ContextVar[dict[str, str]] = ContextVar("short_names")


def fit_output(render: Callable[[], str]) -> str:
    """Return a command's output, with short task names that are unambiguous in all of it.

    On a terminal, `render` is called twice, because the first call collects the names.
    """
    if terminal_width() is None:
        return render()
    names: dict[str, str] = {}
    token = _short_names.set(names)
    try:
        text = render()
        names.update(shortest_endings(names))
        return render() if names else text
    finally:
        _short_names.reset(token)


def short_name(task: str) -> str:
    """Return a task's short name within `fit_output` on a terminal, or else its full name."""
    return _short_names.get({}).setdefault(task, task)


def with_short_names(sentence: str, tasks: Iterable[str]) -> str:
    """Return a sentence on one line, with the `short_name` of each of these tasks."""
    short = {task: short_name(task) for task in tasks if task}
    return one_line(_DOTTED_NAME.sub(lambda found: short.get(found[0], found[0]), sentence))


def dotted_names(text: str) -> list[str]:
    """Return the words of a text that have the form of a task's full name."""
    return _DOTTED_NAME.findall(text)


def wrapped(text: str, lines_max: int | None = None) -> str:
    """Return a line wrapped to the terminal width, with its continuation indented."""
    if not (width := terminal_width()):
        return text
    return textwrap.fill(
        text,
        max(width, MIN_CELL_WIDTH + len(_CONTINUATION)),  # an ID must stay in one piece
        subsequent_indent=_CONTINUATION,
        break_on_hyphens=False,
        max_lines=lines_max,
        placeholder="…",
    )


def table(
    headers: Sequence[str],
    rows: Sequence[Sequence[Cell]],
    width: int | None = None,
    kept: Kept = KEPT_COLUMNS,
) -> str:
    """Format rows as a table, with numeric columns right-aligned.

    The table is fitted to `width`, which defaults to the terminal width.
    """
    if not rows:
        return _GAP.join(headers).rstrip()
    kept = headers[:kept] if isinstance(kept, int) else kept
    columns = [
        _Column(
            [header, *(_text(row[i]) for row in rows)],
            is_number=all(_is_number(row[i]) for row in rows),
            is_kept=header in kept,
        )
        for i, header in enumerate(headers)
    ]
    width = terminal_width() if width is None else width
    bands = _fit(columns, width) if width else [columns]
    lines = []
    for row in zip(*map(_band_lines, bands), strict=True):
        rest = (line for band in row[1:] for line in band if line.strip("- "))
        lines += [*row[0], *(_CONTINUATION + line for line in rest)]
    shown = [column for band in bands for column in band]
    if width and (hidden := [column.header for column in columns if column not in shown]):
        lines += textwrap.wrap(f"(hidden to fit: {', '.join(hidden)})", width)
    return "\n".join(lines)


def format_item_table(
    seen: Iterable[Any], columns: Columns, kept: Kept = KEPT_COLUMNS, *, indent: int = 0
) -> str:
    """Format a table with one row per item, indented by `indent` spaces."""
    rows = [[cell(each) for cell in columns.values()] for each in seen]
    width = terminal_width()
    text = table(tuple(columns), rows, width and max(1, width - indent), kept)
    return textwrap.indent(text, " " * indent)


def format_listing(
    seen: Sequence[Any], columns: Columns, total: int, *, numbered: bool = False, indent: int = 0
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
    more = [f"{' ' * indent}... and {total - len(seen):,} more"] if total > len(seen) else []
    return ["", format_item_table(seen, columns, indent=indent), *more]


def terminal_width() -> int | None:
    """Return the terminal width, honoring `COLUMNS`, or None if stdout is not a terminal."""
    return shutil.get_terminal_size().columns if sys.stdout.isatty() else None


@dataclass(slots=True, eq=False)
class _Column:
    texts: list[str]  #: the header, followed by the cells
    is_number: bool
    is_kept: bool

    @property
    def header(self) -> str:
        return self.texts[0]

    @property
    def subject(self) -> str:
        return self.header.rpartition(" ")[2]

    @property
    def width(self) -> int:
        return max(len(line) for text in self.texts for line in text.split("\n"))

    def least_width(self, text_width: int) -> int:
        return self.width if self.subject in IDENTIFIERS else min(self.width, text_width)

    def short_texts(self) -> list[str]:
        """Return the texts with short task names. The indentation of a tree is preserved."""
        names = ((text, text.lstrip()) for text in self.texts[1:])
        return [self.header, *(text.removesuffix(name) + short_name(name) for text, name in names)]

    def cut(self, width: int) -> None:
        if self.subject == WRAPPED:
            self.texts = [textwrap.fill(c, width, break_on_hyphens=False) for c in self.texts]
        else:
            self.texts = [c if len(c) <= width else c[: width - 1] + "…" for c in self.texts]


def _band_lines(band: list[_Column]) -> list[list[str]]:
    """Return the lines of each row. It has several only if a cell is wrapped."""
    form = _GAP.join(f"{{:{'>' if each.is_number else '<'}{each.width}}}" for each in band)
    rows = zip(*([text.split("\n") for text in each.texts] for each in band), strict=True)
    return [[form.format(*x).rstrip() for x in zip_longest(*row, fillvalue="")] for row in rows]


def _total(widths: Iterable[int]) -> int:
    return sum(width + len(_GAP) for width in widths) - len(_GAP)


def _fit(columns: list[_Column], width: int) -> list[list[_Column]]:
    """Fit columns to `width`. Return the bands: the visible columns on each line of a row."""
    is_too_wide = _total(column.width for column in columns) > width
    for column in columns:
        if column.subject == "TASK":
            short = column.short_texts()  # even if it fits, other tables need its names
            column.texts = short if is_too_wide else column.texts
    height = len(_bands([column for column in columns if column.is_kept], width, TIGHT_CELL_WIDTH))
    optional = [column for column in reversed(columns) if not column.is_kept]
    shown = list(columns)
    for column in sorted(optional, key=lambda each: not _EMPTY_CELLS.issuperset(each.texts[1:])):
        if len(_bands(shown, width, MIN_CELL_WIDTH)) > height:
            shown.remove(column)
    bands = min(
        (_bands(shown, width, each) for each in (MIN_CELL_WIDTH, TIGHT_CELL_WIDTH)), key=len
    )
    for number, band in enumerate(bands):
        _truncate(band, width - len(_CONTINUATION) if number else width)
    return bands


def _bands(columns: list[_Column], width: int, text_width: int) -> list[list[_Column]]:
    """Distribute columns in order over as few lines as possible, with text cut to `text_width`."""
    bands: list[list[_Column]] = [[]]
    space = width
    for column in columns:
        least = column.least_width(text_width)
        if bands[-1] and least > space:
            bands.append([])
            space = width - len(_CONTINUATION)
        bands[-1].append(column)
        space -= least + len(_GAP)
    return bands


def _truncate(band: list[_Column], width: int) -> None:
    """Truncate the text columns of one line. They share the space that the others leave."""
    texts = [column for column in band if column.least_width(TIGHT_CELL_WIDTH) < column.width]
    texts.sort(key=lambda column: column.width)
    space = width - _total(0 if column in texts else column.width for column in band)
    for done, column in enumerate(texts):
        column.cut(max(TIGHT_CELL_WIDTH, space // (len(texts) - done)))
        space -= column.width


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
    return one_line(str(cell))


def one_line(text: str) -> str:
    """Return printable text in which each line break, with the indentation after it, is a space."""
    return printable(_LINE_BREAK.sub(" ", text))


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
