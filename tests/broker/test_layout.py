"""The layout of the source: unique class names, equal files in all services, import rules."""

from __future__ import annotations

import ast
import configparser
from collections import Counter
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
BROKER = ROOT / "broker"
SERVICES = ("queues", "results", "locks", "cache", "tasks")


def class_names(path: Path) -> list[str]:
    """The classes of a file. A leading underscore makes no other name of one."""
    nodes = ast.walk(ast.parse(path.read_text()))
    return [node.name.lstrip("_") for node in nodes if isinstance(node, ast.ClassDef)]


PACKAGES = sorted({path.parent for path in BROKER.rglob("*.py")})


@pytest.mark.parametrize("package", PACKAGES, ids=lambda path: str(path.relative_to(ROOT)))
def test_a_class_name_stands_for_one_class_of_a_package(package: Path) -> None:
    names = Counter(name for path in package.glob("*.py") for name in class_names(path))
    assert [name for name, count in names.items() if count > 1] == []


def test_class_names_are_found() -> None:
    assert "Engine" in class_names(BROKER / "server" / "engine.py")


@pytest.mark.parametrize("service", SERVICES)
def test_services_have_the_same_files(service: str) -> None:
    for name in ("machine", "routes", "service"):
        assert (BROKER / service / f"{name}.py").exists()
    assert (BROKER / "wire" / f"{service}.py").exists()
    assert any((BROKER / "client" / path).exists() for path in (service, f"{service}.py"))
    assert (ROOT / "tests" / "broker" / service / "test_machine.py").exists()


def test_tests_have_the_folders_of_the_source() -> None:
    folders = {path.relative_to(BROKER).parts[0] for path in BROKER.glob("*/*.py")}
    assert folders >= {*SERVICES, "cli", "shard"}
    assert [name for name in sorted(folders) if not (ROOT / "tests/broker" / name).is_dir()] == []


def test_import_rules_have_no_exceptions() -> None:
    rules = configparser.ConfigParser()
    rules.read(ROOT / "setup.cfg")
    contracts = [name for name in rules.sections() if name.startswith("importlinter:contract:")]
    assert "importlinter:contract:layers" in contracts
    assert [name for name in contracts if "ignore_imports" in rules[name]] == []
