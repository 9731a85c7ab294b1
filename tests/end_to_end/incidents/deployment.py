"""A cluster with its workers, schedulers and webhook, all on a clock that can skip ahead."""

import json
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from celery import Celery

from broker.client import Client
from tests.end_to_end.incidents.shifted_clock import FAULT, ShiftedClock
from tests.support.celery_app import CONFIGURATION, URL
from tests.support.celery_worker import WORKERS, Worker, lines_of
from tests.support.cluster import NODES, ROOT, Cluster, ClusterNode, eventually, python_environment
from tests.support.receiver import Receiver
from tests.support.warm_start import Process

APP = "tests.end_to_end.incidents.app"
CELERY = (sys.executable, "-m", "celery", "-A", APP)
WAIT_S = 120.0
MINUTE, HOUR, DAY = 60, 3600, 86_400


class Deployment(Cluster):
    """Leaving the `with` block ends every process and connection that was started through it."""

    def __init__(self, directory: Path, nodes: int) -> None:
        settings = {"RAFTMQ_WEBHOOK_CHECK_MS": "200", "no_proxy": "*"}
        super().__init__(directory, nodes, settings=settings)
        self.stack = ExitStack()
        self.clock = ShiftedClock(directory / "clock")
        self.clocks: dict[str, ShiftedClock] = {}  #: of the nodes that have their own
        self.modules: dict[str, str] = {}  #: of the nodes that run a faulty program
        self.webhook = self.stack.enter_context(Receiver())
        self.heartbeat = self.stack.enter_context(Receiver())
        self._workers = 0

    def __enter__(self) -> Deployment:
        self.stack.callback(self._end_all)
        return self

    def __exit__(self, *_: object) -> None:
        self.stack.close()

    @property
    def url(self) -> str:
        password = self.settings.get("RAFTMQ_ADMIN_PASSWORD")
        return super().url.replace("://", f"://admin:{password}@" if password else "://")

    def arguments(self, node: ClusterNode) -> list[str]:
        words = super().arguments(node)
        words[2] = self.modules.get(node.id, words[2])
        return self.clocks.get(node.id, self.clock).wrap(words)

    def options(self, node: ClusterNode) -> list[str]:
        return super().arguments(node)[4:]

    def set_webhooks(self) -> None:
        self.run("webhook set", input=self.webhook.url)
        self.run("webhook set --heartbeat", input=self.heartbeat.url)

    def skip(self, seconds: float) -> None:
        """Move the clocks of all nodes, workers, schedulers and commands forward."""
        self.clock.shift(seconds)

    def reboot(self, node: ClusterNode | str) -> None:
        assert self.terminate(node, WAIT_S) == 0
        self.restart(node)
        self.wait_ready()

    def attempt(self, line: str, *more: object, input: str = "") -> subprocess.CompletedProcess:
        """Run a `raftmq` command."""
        words = [sys.executable, "-m", "broker.cli", *line.split(), *map(str, more)]
        env = python_environment(RAFTMQ_URL=self.url)
        command = self.clock.wrap(words)
        return NODES.run(command, cwd=self.directory, env=env, timeout=WAIT_S, input=input)

    def run(self, line: str, *more: object, input: str = "") -> str:
        """Run a `raftmq` command that must succeed, and return its output."""
        done = self.attempt(line, *more, input=input)
        assert done.returncode == 0, f"raftmq {line}: {done.stdout}{done.stderr}"
        return done.stdout

    def client(self, url: str = "", grace: float = WAIT_S) -> Client:
        client = Client(url or self.url, timeout=WAIT_S, connect_timeout=WAIT_S, grace=grace)
        return self.stack.enter_context(client)

    def worker(
        self, url: str = "", *, threads: int = 0, fault: str = "", **settings: Any
    ) -> Worker:
        """Start a worker with these Celery settings, and wait until it is ready."""
        self._workers += 1
        worker = Worker(
            url or self.url,
            self.directory,
            name=f"w{self._workers}",
            pool="threads" if threads else "prefork",
            concurrency=threads or 1,
            application=APP,
            configuration=settings,
            environment={"TEST_FOLDER": str(self.directory), FAULT: fault},
        )
        worker._command = self.clock.wrap(worker._command)
        worker.start()
        self.stack.callback(worker.kill)
        worker.wait_ready(WAIT_S)
        return worker

    def beat(self, *names: str, **settings: Any) -> Process:
        """Start a scheduler whose `beat_schedule` runs `work(name)` every 2 s for each name."""
        entries = {name: {"task": "work", "args": [name], "schedule": 2} for name in names}
        env = self._environment(beat_schedule=entries, **settings)
        words = [*CELERY, "beat", "-S", "raftmq", "-l", "INFO"]
        with (self.directory / "beat.log").open("ab") as log:
            process = WORKERS.start(self.clock.wrap(words), cwd=ROOT, env=env, output=log)
        self.stack.callback(process.kill)
        return process

    def check(self, **settings: Any) -> str:
        """Return the output of `celery raftmq check` with these settings."""
        env = self._environment(**settings)
        done = WORKERS.run([*CELERY, "raftmq", "check"], cwd=ROOT, env=env, timeout=WAIT_S)
        assert done.stdout, done.stderr
        return done.stdout

    def _environment(self, **settings: Any) -> dict[str, str]:
        variables = {URL: self.url, CONFIGURATION: json.dumps(settings)}
        return python_environment(**variables, TEST_FOLDER=str(self.directory))

    def send(self, task: str = "work", times: int = 1, **options: Any) -> str:
        """Send calls of a task, and return the ID of the last one."""
        app = Celery(broker=self.url, set_as_current=False)
        with app.connection_for_write() as connection:
            sent = [app.send_task(task, connection=connection, **options) for _ in range(times)]
        return sent[-1].id

    def fault(self, name: str) -> Path:
        """Turn on a fault of the task `work`, and return the file to delete to turn it off."""
        (path := self.directory / name).touch()
        return path

    def count(self, note: str) -> int:
        return lines_of(self.directory / "notes").count([note])

    def wait_for(self, note: str, total: int = 1) -> None:
        eventually(lambda: self.count(note) >= total, WAIT_S, f"{total} times {note!r}")

    def wait_drained(self) -> None:
        def is_drained() -> bool:
            queue = self.queue("celery", timeout_s=WAIT_S)
            return not (queue.ready or queue.checked_out or queue.scheduled)

        eventually(is_drained, WAIT_S, "all tasks to be acknowledged")
