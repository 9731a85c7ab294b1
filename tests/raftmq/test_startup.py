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


def loaded_by_freezegun(program, folder):
    """Freeze often, because each time reads every name of the modules that the last one loaded."""
    freeze = """
import freezegun, sys
before = set(sys.modules)
for _ in range(8):
    with freezegun.freeze_time("2020-01-01"):
        pass
print(*set(sys.modules) - before, file=sys.__stdout__)
"""
    return [name for name in run(program + freeze, folder).split() if name.startswith(PACKAGES)]


@pytest.mark.parametrize("program", [SEND, WORK])
def test_freezegun_loads_nothing_in_application_on_other_broker(tmp_path, program):
    assert loaded_by_freezegun(f"{ON_OTHER_BROKER}; {program}", tmp_path) == []


def test_freezegun_loads_neither_commands_nor_worker_features_in_pytest(tmp_path):
    loaded = loaded_by_freezegun("import celery.bin.celery, raftmq.pytest_plugin", tmp_path)
    assert "broker.client" in loaded  # `dir(raftmq)` lists the public names
    unwanted = ("broker.cli.", "broker.server", "kombu_transport.worker.patches", "raftlog")
    assert [name for name in loaded if name.startswith(unwanted)] == []
