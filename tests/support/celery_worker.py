"""Runs a Celery worker process for a test.

with Worker(cluster.url, tmp_path, pool="prefork") as worker:
    worker.wait_ready()
    ...
    worker.kill()
"""

import contextlib
import json
import os
import signal
import subprocess
import sys
from itertools import cycle
from pathlib import Path
from types import TracebackType
from typing import Any

from tests.support.celery_app import CONFIGURATION, URL, app
from tests.support.cluster import READY_S, ROOT, ClusterError, eventually, python_environment
from tests.support.warm_start import Process, Starter

LOG_LINES_SHOWN = 80
WORKERS = Starter(
    *("celery.bin.celery", "celery.apps.worker", "celery.concurrency.prefork"),
    *("celery.worker.request", "celery.events.state", "kombu.matcher"),
    *("kombu_transport.channel", "kombu_transport.results.backend", "kombu_transport.plugin"),
    *("kombu_transport.worker.execution.consumer", "kombu_transport.worker.startup"),
    "tests.support.worker_wakeup",
)
COLD = Starter()
_HASH_SEEDS = cycle("12")
"""A worker orders sets unlike the one before it, as on two machines. Each needs a fork server."""


class Worker:
    """A `celery worker` process, by default for `tests.support.celery_app`."""

    def __init__(
        self,
        url: str,
        directory: Path,
        *,
        name: str = "w1",
        pool: str = "prefork",
        concurrency: int = 1,
        queue: str = "celery",
        application: str = "tests.support.celery_app",
        configuration: dict[str, Any] | None = None,
        arguments: tuple[str, ...] = (),
        environment: dict[str, str] | None = None,
        mingle: bool = False,
        cwd: Path | None = None,
    ) -> None:
        """`configuration` holds JSON-serializable Celery settings, `arguments` extra options.

        With `mingle`, the worker starts by waiting a second for other workers, as in production.
        It imports RaftMQ from `cwd`, by default this checkout.
        """
        self.name, self._cwd = name, cwd or ROOT
        self.log_path = directory / f"worker-{name}.log"
        self._environment = python_environment(
            **{URL: url, CONFIGURATION: json.dumps(configuration or {})}, **(environment or {})
        )
        self._command = [
            *(sys.executable, "-m", "celery", "-A", application, "worker"),
            *("--hostname", f"{name}@test", "--pool", pool, "--concurrency", str(concurrency)),
            *("--queues", queue, "--loglevel", "INFO", *arguments),
            *(() if mingle else ("--without-mingle",)),
        ]
        self._starter = COLD if pool in ("gevent", "eventlet") else WORKERS
        self.process: Process | subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Worker:
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.end()

    def start(self) -> None:
        """Start the process without waiting for it to become ready."""
        with self.log_path.open("ab") as log:
            self.process = self._starter.start(
                self._command,
                cwd=self._cwd,
                env={"PYTHONHASHSEED": next(_HASH_SEEDS), **self._environment},
                output=log,
                new_session=True,
            )

    def wait_ready(self, timeout_s: float = READY_S) -> None:
        """Wait until the worker logs that it is ready."""
        eventually(self._is_ready, timeout_s, f"worker {self.name} to be ready:\n{self.log()}")

    def _is_ready(self) -> bool:
        assert self.process is not None
        if self.process.poll() is not None:
            raise ClusterError(f"worker {self.name} exited:\n{self.log()}")
        return f"{self.name}@test ready." in self.log()

    def log(self) -> str:
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""

    def kill(self) -> None:
        """Send SIGKILL to the worker and its pool processes."""
        assert self.process is not None
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait(10)

    def stop(self, timeout_s: float = 15.0) -> int:
        """Perform a warm shutdown with SIGTERM and return the exit code."""
        assert self.process is not None
        self.process.terminate()
        return self.process.wait(timeout_s)

    def end(self) -> None:
        """Stop the worker, by force if necessary, and print the end of its log."""
        if self.process is None:
            return
        if self.process.poll() is None:
            self.process.terminate()
            self.process.send_signal(signal.SIGURG)  # see worker_wakeup.py
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(5.0)
        self.kill()
        print(f"--- worker {self.name} ---")
        print("\n".join(self.log().splitlines()[-LOG_LINES_SHOWN:]))


def send(url: str, task: Any, *arguments: object, queue: str = "celery") -> None:
    """Send a task of `tests.support.celery_app` to `url` over a new connection."""
    with app.connection_for_write(url) as connection:
        task.apply_async(arguments, queue=queue, connection=connection)


def lines_of(path: Path) -> list[list[str]]:
    """Return the lines that tasks have recorded so far, split into words."""
    return [line.split() for line in path.read_text().splitlines()] if path.exists() else []
