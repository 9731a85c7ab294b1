"""Tests that there are no import cycles, direct or indirect.

Imports under `TYPE_CHECKING` and inside functions count too, so that the modules can always be read
in dependency order.
"""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FOLDERS = ("broker", "kombu_transport", "raftlog", "raftmq")


def modules_in(folder: Path, root: Path) -> dict[str, ast.Module]:
    """Return the syntax tree of each module under `folder`, keyed by module name."""
    found = {}
    for path in sorted(folder.rglob("*.py")):
        parts = path.relative_to(root).with_suffix("").parts
        name = ".".join(parts[:-1] if parts[-1] == "__init__" else parts)
        found[name] = ast.parse(path.read_text())
    return found


def imports_of(tree: ast.Module, known: dict[str, ast.Module]) -> set[str]:
    """Return the known modules that `tree` imports anywhere in its code."""
    names = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert not node.level, "relative imports are not used here"
            for alias in node.names:
                submodule = f"{node.module}.{alias.name}"
                names.add(submodule if submodule in known else str(node.module))
    return names & known.keys()


def shortest_cycle(imports: dict[str, set[str]]) -> list[str]:
    """Return the shortest import cycle, with the same module at both ends, or []."""
    shortest: list[str] = []
    for first in imports:
        ways, seen = [[first]], set()
        while ways:
            way = ways.pop(0)
            if shortest and len(way) + 1 >= len(shortest):
                break
            for module in sorted(imports[way[-1]]):
                if module == first:
                    shortest, ways = [*way, first], []
                    break
                if module not in seen:
                    seen.add(module)
                    ways.append([*way, module])
    return shortest


def cycle_under(folder: Path, root: Path) -> str:
    """Return the shortest import cycle under `folder` as a string, or "" if there is none."""
    modules = modules_in(folder, root)
    assert modules, f"{folder} has no modules"
    return " -> ".join(
        shortest_cycle({name: imports_of(tree, modules) for name, tree in modules.items()})
    )


@pytest.mark.slow
@pytest.mark.parametrize("folder", FOLDERS)
def test_package_has_no_import_cycles(folder: str) -> None:
    assert cycle_under(ROOT / folder, ROOT) == ""


@pytest.mark.parametrize(
    "way_back",
    [
        "import shop.till",
        "from shop import till",
        "from shop.till import Till",
        "from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n    from shop.till import Till",
        "def pay():\n    from shop.till import Till",
    ],
)
def test_cycle_is_detected_for_every_import_form(tmp_path: Path, way_back: str) -> None:
    shop = tmp_path / "shop"
    shop.mkdir()
    (shop / "__init__.py").write_text("from shop.till import Till\n")
    (shop / "till.py").write_text("from shop.goods import Goods\n")
    (shop / "goods.py").write_text("import json\n")
    assert cycle_under(shop, tmp_path) == ""
    (shop / "goods.py").write_text(way_back)
    assert cycle_under(shop, tmp_path) == "shop.goods -> shop.till -> shop.goods"
