"""Print the rejection messages of a version's state machines.

    python -m tests.upgrade.texts CHECKOUT > tests/upgrade/texts-COMMIT.txt

The messages are collected from all modules that the state machines import, directly or indirectly.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path

FOR_PEOPLE = ("metrics.py", "status.py", "deadlocks.py", "errors.py")
"""Modules whose strings never become part of a shard's state."""
_IS_TYPE = re.compile(r"[\w\[\], .\"]+( \| [\w\[\], .\"]+)+")
_IS_DRAWING = re.compile(r"^ {4}| --> ")


def texts(source: str) -> Iterator[str]:
    """Yield a module's multiword strings except docstrings, with {} for interpolated values."""
    left = [ast.parse(source)]
    while left:
        node = left.pop()
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            continue  # a docstring
        if isinstance(node, ast.JoinedStr):
            yield "".join(
                part.value if isinstance(part, ast.Constant) else "{}" for part in node.values
            )
        elif isinstance(node, ast.Constant):
            if isinstance(node.value, str) and " " in node.value:
                yield node.value
        else:
            left += ast.iter_child_nodes(node)


def modules(checkout: Path) -> set[Path]:
    """Return the files in `broker` that determine the behavior of `apply`."""
    found: set[Path] = set()
    left = list((checkout / "broker").glob("*/machine.py"))
    while left:
        file = left.pop()
        if file in found or not file.exists():
            continue
        found.add(file)
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("broker"):
                place = checkout.joinpath(*(node.module or "").split("."))
                left += [place.with_suffix(".py"), *(place / f"{n.name}.py" for n in node.names)]
    return found


def main(checkout: Path) -> None:
    """Print the messages in sorted order, one per line."""
    files = [file for file in modules(checkout) if file.name not in FOR_PEOPLE]
    found = {text for file in files for text in texts(file.read_text())}
    for text in sorted(found):
        if (
            re.search("[a-z]", text)
            and "\n" not in text
            and not _IS_TYPE.fullmatch(text)
            and not _IS_DRAWING.search(text)
        ):
            print(text)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
