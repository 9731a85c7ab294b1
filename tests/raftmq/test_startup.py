"""Tests what each kind of process loads when it starts, and that lazy imports are harmless."""

import subprocess
import sys

import pytest

from tests.support.cluster import python_environment
from tests.support.entry_points import python_path

pytestmark = pytest.mark.slow

PACKAGES = ("broker", "kombu_transport", "raftlog", "raftmq")
APP = "from celery import Celery; url = {!r}; app = Celery(broker=url, backend={} and url or None)"
ON_RAFTMQ = APP.format("raftmq://127.0.0.1:1//", True)
ON_OTHER_BROKER = APP.format("memory://", False)
SEND = "app.connection().transport, app.backend, app.amqp"
WORK = "app.Worker(pool='solo', quiet=True)"


def run(program, folder):
    environment = python_environment(**python_path(folder))
    return subprocess.check_output([sys.executable, "-c", program], env=environment, text=True)


def modules_after(program, folder):
    return run(f"{program}\nimport sys; print(*sys.modules, file=sys.__stdout__)", folder).split()


def test_cli_loads_few_modules(tmp_path):
    """A struct or dataclass evaluates its annotations, which loads any lazy import among them."""
    assert len(modules_after("import broker.cli", tmp_path)) <= 530


@pytest.mark.parametrize(
    ("program", "most"),
    [
        pytest.param(f"{ON_RAFTMQ}; {SEND}", 335, id="producer"),
        pytest.param(f"{ON_RAFTMQ}; {WORK}", 400, id="worker"),
        pytest.param(f"{ON_OTHER_BROKER}; {SEND}", 22, id="producer on another broker"),
        pytest.param(f"{ON_OTHER_BROKER}; {WORK}", 46, id="worker on another broker"),
    ],
)
def test_application_loads_few_of_our_modules(tmp_path, program, most):
    ours = [name for name in modules_after(program, tmp_path) if name.startswith(PACKAGES)]
    assert 0 < len(ours) <= most


def test_lazy_imports_resolve_without_django_settings(tmp_path):
    """Tools such as freezegun read every attribute of every loaded module."""
    program = f"""
import importlib, pkgutil
for package in {PACKAGES}:
    for found in pkgutil.walk_packages(importlib.import_module(package).__path__, package + "."):
        if not found.name.endswith(("__main__", ".models")):
            module = importlib.import_module(found.name)
            for name in dir(module):
                try:
                    getattr(module, name)
                except Exception as error:
                    print(found.name, name, repr(error))
"""
    assert run(program, tmp_path) == ""
