"""Runs mypy and pyright on the examples and on the application in `typed`, as a user would."""

import inspect
import json
import os
import shutil
import subprocess
import sys
import sysconfig
import venv
from importlib.util import find_spec
from pathlib import Path
from typing import get_overloads, get_type_hints

import pytest
from celery import Celery

import raftmq
from raftmq import ResumableTask, UniqueTask, aio, resumable, unique
from raftmq.errors import ConfigError
from raftmq.pytest_plugin import _raftmq_node, raftmq_url
from tests.support.cluster import ROOT, python_environment

__all__ = ["_raftmq_node", "raftmq_url"]

PACKAGES = ("broker", "kombu_transport", "raftlog", "raftmq")
SAMPLE = "tests/raftmq/typed"


def install(folder, *, with_stubs):
    """Return a Python that has a copy of RaftMQ as an installed package, and our dependencies."""
    venv.create(folder, symlinks=True)
    (site,) = folder.glob("lib/*/site-packages")
    for each in Path(sysconfig.get_path("purelib")).iterdir():
        is_hidden = each.name.endswith("-stubs") and not with_stubs
        if not (is_hidden or each.name in PACKAGES or each.suffix == ".pth"):
            (site / each.name).symlink_to(each)
    for name in PACKAGES:
        copy(name, site)
    return folder / "bin" / "python"


def copy(name, folder):
    shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__"))


def output_of(command, project):
    environment = {**os.environ, "PYTHONPATH": ""}
    done = subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True)
    assert done.returncode in (0, 1) and not done.stderr, done.stdout + done.stderr
    return done.stdout


def mypy(python, project, paths):
    options = [
        *("--output=json", "--explicit-package-bases", "--ignore-missing-imports"),
        *("--check-untyped-defs", "--warn-unreachable", f"--python-executable={python}"),
    ]
    lines = output_of([sys.executable, "-m", "mypy", *options, *paths], project).splitlines()
    reports = [json.loads(line) for line in lines if line]
    return {
        (each["file"], each["line"]): each["message"]
        for each in reports
        if each["severity"] == "error"
    }


def pyright(python, project, paths):
    """Run the bundled program, because the package's own command may download another."""
    if shutil.which("node") is None:
        pytest.skip("needs Node.js")
    program = Path(find_spec("pyright").origin).with_name("dist") / "index.js"
    command = ["node", program, "--outputjson", "--pythonpath", python, *paths]
    reports = json.loads(output_of(command, project))["generalDiagnostics"]
    return {
        (os.path.relpath(each["file"], project), each["range"]["start"]["line"] + 1): each[
            "message"
        ]
        for each in reports
    }


@pytest.fixture
def project(tmp_path):
    copy(SAMPLE, tmp_path / "project")
    copy("examples", tmp_path / "project")
    return tmp_path / "project"


@pytest.mark.slow
@pytest.mark.parametrize("check", [mypy, pyright])
def test_checker_reports_exactly_the_planted_mistakes(check, project, tmp_path):
    path = f"{SAMPLE}/mistakes.py"
    lines = enumerate((ROOT / path).read_text().splitlines(), 1)
    planted = {(path, number) for number, line in lines if line.endswith("# wrong")}
    errors = check(install(tmp_path / "venv", with_stubs=True), project, [SAMPLE, "examples"])
    assert {place: text for place, text in errors.items() if place not in planted} == {}
    assert set(errors) == planted != set()


@pytest.mark.slow
@pytest.mark.parametrize("check", [mypy, pyright])
def test_checker_accepts_correct_code_without_celery_types(check, project, tmp_path):
    python = install(tmp_path / "venv", with_stubs=False)
    assert check(python, project, [f"{SAMPLE}/tasks.py", f"{SAMPLE}/calls.py"]) == {}


PROGRAM = """
import asyncio, inspect, typing, pytest
from raftmq import ResumableTask
from tests.raftmq.typed import calls, tasks

assert asyncio.run(calls.await_tasks())[1:] == ["1"] * 3
assert set(asyncio.run(calls.use_cache(tasks.Savings()))[:-1]) == {1}
assert tasks.export.delay(2).get() == [2]
assert tasks.audited_bound.delay(1).get() == "audited"
assert tasks.fetch_once.delay("url").get() == 1.0
assert tasks.with_shared_options.delay("home").get() == "home"
for task in tasks.validate_unique, tasks.validate_singleton, tasks.validate_resumable:
    assert task.delay({"number": "7"}).get() == {"number": 7}
for task in tasks.render_bound, tasks.sync_bound, tasks.export, tasks.fetch_alone:
    assert len(inspect.signature(task.run).parameters) == 1
    with pytest.raises(TypeError):
        task.delay()
hints = {"self": ResumableTask, "pages": int, "return": list[int]}
assert typing.get_type_hints(tasks.export.run) == hints
"""


@pytest.mark.slow
def test_annotated_tasks_run(raftmq_url):
    """In a process of its own, because shared tasks join every application."""
    environment = python_environment(RAFTMQ_URL=raftmq_url)
    subprocess.run([sys.executable, "-c", PROGRAM], cwd=ROOT, env=environment, check=True)


@pytest.mark.parametrize(
    "function", [unique, raftmq.singleton, resumable, raftmq.run_interrupted, aio.send, aio.wait]
)
def test_annotations_can_be_evaluated(function):
    for each in function, *get_overloads(function):
        assert set(get_type_hints(each)) == {*inspect.signature(each).parameters, "return"}


@pytest.mark.parametrize(("base", "decorator"), [(UniqueTask, unique), (ResumableTask, resumable)])
def test_type_of_self_does_not_replace_decorator(base, decorator):
    def one(self):
        return 1

    options = {"base": base, "bind": True, "shared": False, "lazy": False}
    with Celery(set_as_current=False) as app:
        with pytest.raises(ConfigError, match=f"write @{decorator.__name__}"):
            app.task(**options)(one)
        assert decorator(app.task, **options)(one)() == 1
