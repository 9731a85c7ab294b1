"""Tests that there are no import cycles, direct or indirect.

Lazy imports, and those inside functions or by string, count too, so that the modules can
always be read in dependency order.
"""

import ast
import re
from graphlib import CycleError, TopologicalSorter
from itertools import accumulate
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FOLDERS = ("broker", "kombu_transport", "raftlog", "raftmq")
LOADERS = {"__import__", "import_module", "import_string", "resolve_name", "symbol_by_name"}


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


def is_loader(node: ast.AST) -> bool:
    return getattr(node, "id", getattr(node, "attr", "")) in LOADERS


def named_in_strings(module: str, tree: ast.Module, known: dict[str, ast.Module]) -> set[str]:
    """Return the known modules that `tree` may import by name.

    A loader's argument and `module:attribute` always count. In a module that uses a loader, so does
    any dotted path, because it may be in a table. A path may omit an enclosing package.
    """
    nodes = list(ast.walk(tree))
    has_loader = any(map(is_loader, nodes))
    calls = [node for node in nodes if isinstance(node, ast.Call) and is_loader(node.func)]
    arguments = [call.args[0] for call in calls if call.args]
    prefixes = list(accumulate((f"{part}." for part in module.split(".")), initial=""))
    names = set()
    for node in nodes:
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            found = re.fullmatch(r"\.?([\w.]*\w)(:[\w.]+)?", node.value)
            if found and (found[2] or node in arguments or (has_loader and "." in node.value)):
                path, parent = found[1], found[1].rpartition(".")[0]
                names.update(prefix + path for prefix in prefixes)
                if path not in known and "." in parent:  # `package.module.attribute`
                    names.add(parent)
    return names & known.keys() - {module}


def cycle_in(root: Path, *folders: str) -> list[str]:
    """Return the modules of an import cycle, each of which imports the next, or []."""
    modules: dict[str, ast.Module] = {}
    for folder in folders:
        modules |= modules_in(root / folder, root)
        assert folder in modules, f"{folder} is not a package"
    imports = {
        name: imports_of(tree, modules) | named_in_strings(name, tree, modules)
        for name, tree in modules.items()
    }
    try:
        TopologicalSorter(imports).prepare()
    except CycleError as error:
        return error.args[1][:0:-1]
    return []


@pytest.mark.slow
def test_source_has_no_import_cycles() -> None:
    cycle = cycle_in(ROOT, *FOLDERS)
    assert not cycle, " -> ".join(cycle)


@pytest.mark.parametrize(
    "way_back",
    [
        "import shop.till",
        "from shop import till",
        "from shop.till import Till",
        "lazy from shop.till import Till",
        "def pay():\n    from shop.till import Till",
        "importlib.import_module('shop.till')",
        "import_module(f'{__package__}.till')",
        "LATE = {'Till': 'shop.till'}\ndef load(name):\n    return import_module(LATE[name])",
        "symbol_by_name('shop.till.Till')",
        "WRAPPER = 'till:Till'",
    ],
)
def test_cycle_is_detected_for_every_import_form(tmp_path: Path, way_back: str) -> None:
    shop = tmp_path / "shop"
    shop.mkdir()
    (shop / "__init__.py").write_text("from shop.till import Till\n")
    (shop / "till.py").write_text("from shop.goods import Goods\n")
    (shop / "goods.py").write_text("import logging\nlogging.getLogger('shop.till')\n")
    assert cycle_in(tmp_path, "shop") == []
    (shop / "goods.py").write_text(way_back)
    assert sorted(cycle_in(tmp_path, "shop")) == ["shop.goods", "shop.till"]
