"""Starts and stops a worker process for one setup of the matrix."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import uuid
from pathlib import Path

from tests.kombu_transport.lifecycle.matrix import Setup
from tests.support.cluster import ROOT, python_environment

PACKAGE = "tests.kombu_transport.lifecycle"
ISOLATED = {"without_mingle": True, "without_gossip": True, "without_heartbeat": True}


class MatrixWorker:
    """A worker process that consumes the task under test from `queue`, others from `side_queue`."""

    def __init__(self, setup: Setup, settings: dict[str, object], folder: Path) -> None:
        self.setup, self._settings = setup, dict(settings)
        if setup.pool == "spawn":
            self._settings["worker_pool_start_method"] = "spawn"
        self.queue = f"main-{uuid.uuid4().hex[:8]}"
        self.side_queue = f"{self.queue}-side"
        self.log_path = folder / f"{self.queue}.log"
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        options = {
            "pool": "prefork" if self.setup.pool == "spawn" else self.setup.pool,
            "concurrency": 1,
            "queues": f"{self.queue},{self.side_queue}",
            "hostname": f"{uuid.uuid4().hex[:8]}@test",
            "loglevel": "INFO",
            **({} if self.setup.start == "fixture" else ISOLATED),
        }
        flags = [
            f"--{name.replace('_', '-')}" + ("" if value is True else f"={value}")
            for name, value in options.items()
        ]
        fixture = str(Path(__file__).with_name("worker_in_fixture.py"))
        plugins = ("-p", "raftmq.pytest_plugin", "-p", "pytest_timeout", "-p", "no:cacheprovider")
        arguments = {
            "cli": ["celery", "-A", f"{PACKAGE}.app", "worker", *flags],
            "code": [f"{PACKAGE}.worker_in_code", json.dumps(options)],
            "fixture": ["pytest", "-s", "--noconftest", "--timeout=0", *plugins, fixture],
        }
        environment = python_environment(
            PYTEST_DISABLE_PLUGIN_AUTOLOAD="1",
            LIFECYCLE_SETTINGS=json.dumps(self._settings),
            WORKER_OPTIONS=json.dumps(options),
        )
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", *arguments[self.setup.start]],
                cwd=ROOT,
                env=environment,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def signal(self, number: int) -> None:
        self.process.send_signal(number)

    def has_exited(self, within_s: float = 0) -> bool:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(within_s)
        return self.process.poll() is not None

    def kill(self) -> None:
        """Kill the worker and the processes of its pool."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    def log(self) -> str:
        return self.log_path.read_text(errors="replace")
