"""Tests for the source layout: unique class names, uniform services and import rules."""

import ast
import configparser
import re
from collections import Counter
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
BROKER = ROOT / "broker"
SERVICES = {"history": "tasks"} | {name: name for name in ("queues", "results", "locks", "cache")}
"""The folder of each service, and its name in the protocol and the client."""


def class_names(path: Path) -> list[str]:
    """Return the names of the classes in a file, without leading underscores."""
    nodes = ast.walk(ast.parse(path.read_text()))
    return [node.name.lstrip("_") for node in nodes if isinstance(node, ast.ClassDef)]


PACKAGES = sorted({path.parent for path in BROKER.rglob("*.py")})


@pytest.mark.parametrize("package", PACKAGES, ids=lambda path: str(path.relative_to(ROOT)))
def test_class_names_are_unique_within_package(package: Path) -> None:
    names = Counter(name for path in package.glob("*.py") for name in class_names(path))
    assert [name for name, count in names.items() if count > 1] == []


@pytest.mark.parametrize(("folder", "service"), SERVICES.items())
def test_every_service_has_standard_files(folder: str, service: str) -> None:
    for name in ("machine", "routes", "service"):
        assert (BROKER / "services" / folder / f"{name}.py").exists()
    assert (BROKER / "wire" / f"{service}.py").exists()
    assert any((BROKER / "client" / path).exists() for path in (service, f"{service}.py"))
    assert (ROOT / "tests" / "broker" / "services" / folder / "test_machine.py").exists()


def test_every_package_has_a_docstring() -> None:
    sources = ("broker", "kombu_transport", "raftlog", "raftmq")
    files = [file for source in sources for file in (ROOT / source).rglob("__init__.py")]
    assert files
    assert [file for file in files if not ast.get_docstring(ast.parse(file.read_text()))] == []


def test_import_rules_have_no_exceptions() -> None:
    rules = configparser.ConfigParser()
    rules.read(ROOT / "setup.cfg")
    contracts = [name for name in rules.sections() if name.startswith("importlinter:contract:")]
    assert "importlinter:contract:layers" in contracts
    assert [name for name in contracts if "ignore_imports" in rules[name]] == []


def test_no_module_imports_a_test_file() -> None:
    """Shared helpers belong in support modules, so that a suite imports only its own tests."""
    imports = re.compile(r"^\s*(from|import) tests\b.*[. ]test_", re.MULTILINE)
    assert [file for file in ROOT.glob("tests/**/*.py") if imports.search(file.read_text())] == []
