"""Tests for the names that the `raftmq` package exports, and for the modules that it loads."""

import subprocess
import sys
from importlib import import_module

import pytest

import raftmq
from raftmq import celery_errors, errors
from tests.support.cluster import python_environment


def run(program: str) -> str:
    command = [sys.executable, "-c", program]
    return subprocess.check_output(command, env=python_environment(), text=True).strip()


@pytest.mark.parametrize(
    "source", ["broker.client", "broker.client.aio", "broker.client.aio_cache", "kombu_transport"]
)
def test_package_exports_every_public_name(source: str) -> None:
    module = import_module(source)
    for name in module.__all__:
        assert getattr(raftmq, name) is getattr(module, name)


def test_error_modules_export_every_error_of_applications() -> None:
    only_in_nodes = {"FormatTooNew", "ResourceUnusable", "StateDiffered", "StateDiffers"}
    for public, source in ((errors, "broker.errors"), (celery_errors, "kombu_transport.errors")):
        assert {name: getattr(public, name) for name in public.__all__} == {
            name: value
            for name, value in vars(import_module(source)).items()
            if isinstance(value, type)
            and value.__module__ == source
            and name not in only_in_nodes
            and not name.startswith("_")
        }


def test_only_listed_names_resolve() -> None:
    assert [name for name in raftmq.__all__ if not hasattr(raftmq, name)] == []
    assert not hasattr(raftmq, "register_schemes")  # a helper in `kombu_transport`


@pytest.mark.parametrize(
    ("program", "unwanted"),
    [
        ("import raftmq; assert 'Client' in dir(raftmq)", {"broker", "kombu", "ssl"}),
        ("from raftmq import AsyncLocks, Client, errors", {"celery", "kombu"}),
        ("from raftmq import *", {"dogpile", "lmdb", "pytest", "sqlalchemy"}),
    ],
)
def test_import_loads_only_what_it_needs(program: str, unwanted: set[str]) -> None:
    assert not unwanted & set(run(f"{program}; import sys; print(*sys.modules)").split())


def test_register_adds_transport_to_kombu() -> None:
    program = "import kombu, raftmq; raftmq.register(); url = 'raftmq://127.0.0.1:1'"
    assert run(f"{program}; print(kombu.Connection(url).transport.driver_name)") == "raftmq"
