"""Tests for applications that have their own top-level module or package named `broker`."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

import raftmq
from broker.system.python_command import python_command
from docgen.names.python_names import MODULES
from kombu_transport import name_collision
from tests.support.cluster import ROOT, python_environment
from tests.support.entry_points import installed_in

SHOP = """
import os
from celery import Celery, signals
from broker import URL

app = Celery("shop", broker=URL)
app.conf.broker_transport_options = {"polling_interval": 0.01}

@signals.worker_ready.connect
def revoke_a_task(**_):
    app.control.revoke("some-id")

@signals.after_setup_logger.connect
def stop_after_the_revocation(logger, **_):
    def stop(record):
        if "revoked" in record.getMessage() or record.levelname == "ERROR":
            os.kill(os.getpid(), 15)
        return True

    logger.handlers[0].addFilter(stop)
"""
CELERY = "import sys; sys.path.remove(''); from celery.__main__ import main; main()"
"""Mimics the `celery` script, which loads plugins before the working directory is importable."""
NAMED_IN_SETTINGS = "beat django_cache django_tasks dogpile_cache outbox together transport"
FOR_ANY_BROKER = {"is_cancelled", "register", "report_worker"}


class Project:
    """An application directory with its own `broker`, and RaftMQ's entry points installed."""

    def __init__(self, folder: Path, own_broker: str) -> None:
        self.folder = folder / "shop"
        file = self.folder / own_broker
        file.parent.mkdir(parents=True)
        file.write_text('URL = "memory://"\n')
        (self.folder / "shop.py").write_text(SHOP)
        self.error = f"{self.folder / Path(own_broker).parts[0]} shadows RaftMQ's 'broker' package"
        path = f"{installed_in(folder / 'installed')}:{ROOT}"
        self._environment = python_environment(PYTHONPATH=path, C_FORCE_ROOT="1")

    def run(self, *command: str) -> tuple[int, str]:
        """Return the exit code and all output."""
        done = subprocess.run(
            command,
            cwd=self.folder,
            env=self._environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=120,
            check=False,
        )
        return done.returncode, done.stdout

    def python(self, *arguments: str) -> tuple[int, str]:
        return self.run(sys.executable, *arguments)


@pytest.fixture
def project(tmp_path: Path, request: pytest.FixtureRequest) -> Project:
    return Project(tmp_path, getattr(request, "param", "broker.py"))


def test_entry_points_load_without_importing_broker(project: Project) -> None:
    """The skipped groups are loaded only by name, so only if the application uses RaftMQ."""
    program = """
import sys
from importlib.metadata import distribution
sys.path.remove("")
by_name = ("celery.result_backends", "celery.beat_schedulers", "dogpile.cache")
loaded = [each.load() for each in distribution("raftmq").entry_points if each.group not in by_name]
print(len(loaded), "broker" in sys.modules)
"""
    assert project.python("-c", program) == (0, "4 False\n")


@pytest.mark.slow
def test_worker_with_other_broker_is_unaffected(project: Project) -> None:
    words = ["-A", "shop", "worker", "--pool", "solo", "--without-mingle", "--loglevel", "INFO"]
    code, output = project.python("-c", CELERY, *words, "--raftmq-ready-file", "ready")
    assert "Tasks flagged as revoked: some-id" in output
    assert "Error" not in output
    assert code == 0


@pytest.mark.slow
def test_worker_using_raftmq_exits_with_single_import_error(project: Project) -> None:
    url = "raftmq://shop:secret@127.0.0.1:1,127.0.0.1:2//"
    code, output = project.python("-c", CELERY, "-A", "shop", "-b", url, "worker", "-P", "solo")
    (error,) = re.findall(r"^\w+Error: .*", output, re.MULTILINE)
    assert error.startswith(f"ImportError: {project.error}")
    assert "secret" not in output and "two slashes" not in output
    assert code == 1


def test_eager_tasks_run_with_unused_raftmq_url(project: Project) -> None:
    program = """
from celery import Celery
app = Celery(broker="raftmq://127.0.0.1:1//", task_always_eager=True)
def negate(x): return -x
print(app.task(negate).delay(-2).get())
"""
    assert project.python("-c", program) == (0, "2\n")


@pytest.mark.slow
def test_pytest_fails_only_tests_that_use_raftmq(project: Project) -> None:
    (project.folder / "test_shop.py").write_text(
        "import sys, broker\n"
        "def test_own(): assert broker.URL and 'kombu' not in sys.modules\n"
        "def test_raftmq(raftmq_url): pass\n"
    )
    plugin = "import os, pytest; os.environ['PYTEST_DISABLE_PLUGIN_AUTOLOAD'] = '1'"
    _, output = project.python("-c", f"{plugin}; pytest.main(['-q', '-p', 'raftmq'])")
    assert "1 passed, 1 error" in output
    assert f"ImportError: {project.error}" in output


@pytest.mark.parametrize("project", ["broker.py", "broker/__init__.py"], indirect=True)
def test_every_use_of_raftmq_reports_collision(project: Project) -> None:
    uses = [
        *(f"import kombu_transport.{module}" for module in NAMED_IN_SETTINGS.split()),
        *(f"from {module} import *" for module in MODULES),
        *(f"from raftmq import {name}" for name in sorted({*raftmq.__all__} - FOR_ANY_BROKER)),
        "from kombu_transport import safe_defaults",
        "Celery(broker='raftmq://127.0.0.1:1//').send_task('x')",
        "Celery(backend='raftmq://127.0.0.1:1//').backend",
        "entry_points(group='celery.beat_schedulers')['raftmq'].load()",
        "entry_points(group='dogpile.cache')['raftmq'].load()",
    ]
    program = f"""
import json
from importlib.metadata import entry_points
from celery import Celery
errors = {{}}
for use in {uses!r}:
    try:
        exec(use)
    except ImportError as error:
        errors[use] = str(error)
print(json.dumps(errors))
"""
    pytest.importorskip("django")
    pytest.importorskip("dogpile.cache")
    _, output = project.python("-c", program)
    errors = json.loads(output)
    assert [use for use in uses if not errors.get(use, "").startswith(project.error)] == []
    assert all("rename it" in error for error in errors.values())


@pytest.mark.parametrize(
    ("arguments", "code", "prefix"),
    [
        (("-m", "raftmq", "status"), 2, "raftmq: "),
        (("-c", CELERY, "-A", "shop", "raftmq", "status"), 1, "Error: "),
    ],
    ids=["raftmq", "celery raftmq"],
)
def test_commands_report_collision_in_one_line(
    project: Project, arguments: tuple[str, ...], code: int, prefix: str
) -> None:
    found, output = project.python(*arguments)
    (line,) = output.splitlines()
    assert line.startswith(prefix + project.error)
    assert found == code


def test_child_processes_ignore_working_directory(project: Project) -> None:
    """`raftmq dev`, `raftmq demo` and the pytest fixtures start their nodes this way."""
    code, output = project.run(*python_command("broker.cli", "--version"))
    assert (code, output.split()[0].rstrip(",")) == (0, "raftmq")


def test_split_installation_is_not_reported_as_collision(monkeypatch) -> None:
    """Some installers link each package from a separate directory."""
    monkeypatch.setattr(name_collision, "__file__", "/elsewhere/kombu_transport/name_collision.py")
    assert name_collision.collision_message() is None


@pytest.mark.parametrize("project", ["broker/__init__.py"], indirect=True)
def test_client_is_not_taken_from_applications_broker_package(project: Project) -> None:
    (project.folder / "broker" / "client.py").write_text("class Client: ...")
    _, output = project.python("-c", "from raftmq import Client")
    assert f"ImportError: {project.error}" in output
