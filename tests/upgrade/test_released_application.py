"""Tests that current nodes serve an application on Python 3.12, Celery 5.6 and RaftMQ 0.5.0.

The application gets an environment of its own, whose libraries are installed with pip.
"""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cluster import READY_S, Cluster, eventually, python_environment
from tests.support.warm_start import die_with_parent
from tests.upgrade.earlier import V0_5, NoHistory, check_out

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

APP = Path(__file__).with_name("released_app.py")


def run(*words, **options):
    done = subprocess.run(words, capture_output=True, text=True, timeout=300, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture
def programs(tmp_path):
    """Return the `bin` directory of the application's environment."""
    if not (python := shutil.which("python3.12")):
        pytest.skip("python3.12 is not on the PATH")
    try:
        source = check_out(tmp_path / "source", V0_5, paths=["."])
    except NoHistory as why:
        pytest.skip(str(why))
    venv = tmp_path / "venv"
    environment = os.environ | {"PYENV_VERSION": "3.12", "PYTHONPATH": ""}  # for a shim of pyenv
    run(python, "-m", "venv", "--without-pip", venv, env=environment)
    pip = (sys.executable, "-m", "pip", "--python", venv / "bin" / "python")
    run(*pip, "install", "--no-compile", source, "celery==5.6.*", env=environment)
    return venv / "bin"


def test_producer_worker_and_command_line_work_with_current_nodes(programs, tmp_path):
    shutil.copy(APP, tmp_path)
    with Cluster(tmp_path / "cluster", shards=2) as cluster:
        cluster.wait_ready()
        options = {"cwd": tmp_path, "env": python_environment(PYTHONPATH="", SHOP_URL=cluster.url)}

        def raftmq(*words):
            return run(programs / "raftmq", *words, "--url", cluster.url, **options)

        with (log := tmp_path / "worker.log").open("wb") as output:
            worker = subprocess.Popen(
                [programs / "celery", "-A", APP.stem, "worker", "-c", "2", "-l", "INFO"],
                stdout=output,
                stderr=output,
                preexec_fn=die_with_parent,
                **options,
            )
        try:
            results = json.loads(run(programs / "python", APP.name, **options))
            # A worker reports itself periodically, so it may not be listed yet.
            eventually(lambda: "celery@" in raftmq("worker", "list"), READY_S, "the worker")
            eventually(lambda: "square" in raftmq("task", "list"), READY_S, "its runs")
            raftmq("status")
        finally:
            worker.terminate()
            code = worker.wait(READY_S)
            print(log.read_text())
    assert code == 0
    versions = results.pop("worker")
    assert results.pop("producer") == versions
    assert versions.pop("celery").startswith("5.6.")
    assert versions == {"python": "3.12", "raftmq": "0.5.0"}
    assert results == {"chain": 81, "chord": 285, "failure": "ValueError('no card')"}
