"""The `raftmq demo` command, which kills a leader under load and counts lost tasks.

1. Start three nodes and a worker with two processes.
2. Send a third of the tasks, and kill the leader of the queue's shard with SIGKILL.
3. Send another third, and restart the killed node.
4. Send the rest, and check that each task ran once and that the node has caught up.

Every task execution appends a line to a file. The demo counts those lines, so the result does not
depend on what the broker or Celery reports.
"""

import importlib
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import click

from broker.cli.dev.child_program import child_program, lifeline
from broker.cli.dev.local_cluster import LocalCluster, LocalNode, free_ports
from broker.cli.node.platform_check import reject_windows
from broker.cli.terminal import echo
from broker.tables import table

QUEUE = "celery"
NODES = 3
READY_S = 60.0
FIRST_TASK_S = 20.0
EXECUTED_S = 30.0
LEVEL_S = 20.0
WORKER_STOP_S = 15.0
POLL_S = 0.05
LOG_LINES_SHOWN = 40


class DemoFailed(Exception):
    """A step of the demo failed or timed out."""


@click.command("demo")
@click.option(
    "--tasks",
    type=click.IntRange(10, 100_000),
    default=2000,
    show_default=True,
    help="Number of tasks to send.",
)
def demo(tasks: int) -> None:
    """Demonstrate failover: kill the leader under a Celery workload and count lost tasks."""
    reject_windows()
    with tempfile.TemporaryDirectory(prefix="raftmq-demo-") as folder:
        show = _Demo(Path(folder), tasks)
        try:
            good = show.run()
        except DemoFailed as error:
            show.print_logs()
            echo(f"raftmq: the demo failed: {error}", err=True)
            good = False
        finally:
            show.stop()
    sys.exit(0 if good else 1)


@dataclass(slots=True)
class ConfirmGaps:
    """Counts confirmed publishes and tracks the longest gap between two of them."""

    count: int = 0
    longest_s: float = 0.0
    _last: float | None = field(default=None, repr=False)

    def begin(self, now_s: float) -> None:
        """Start measuring. Time before this call does not count as a gap between confirms."""
        self._last = now_s

    def confirmed(self, now_s: float) -> None:
        if self._last is not None:
            self.longest_s = max(self.longest_s, now_s - self._last)
        self._last = now_s
        self.count += 1


class _Demo:
    def __init__(self, folder: Path, tasks: int) -> None:
        self.folder = folder
        self.tasks = tasks
        self.file = folder / "executed"
        self.worker_log = folder / "worker.log"
        self.node_lines: list[str] = []
        self.cluster = LocalCluster(
            folder, NODES, port=free_ports(NODES), cluster_name="demo", on_line=self._on_line
        )
        self.worker: subprocess.Popen[bytes] | None = None
        self.pauses = ConfirmGaps()
        self.began = time.monotonic()

    def run(self) -> bool:
        """Run the demo.

        Return whether every task ran exactly once and the killed node caught up.
        """
        self.log(f"starting {NODES} nodes, data in {self.folder}")
        self.cluster.start()
        wait_for(self._is_ready, READY_S, "the nodes to be ready")
        self.log(f"the cluster is ready at {self.cluster.url}")
        self.log(f"dashboard: {self.cluster.nodes[0].http_url}/")
        send = self._publisher()
        self._start_worker()
        send(0)
        wait_for(lambda: self.executed(), FIRST_TASK_S, "the worker to run the first task")
        self.log("the worker is running (prefork, 2 processes)")

        third = self.tasks // 3
        self.pauses.begin(time.monotonic())
        for number in range(1, third):
            send(number)
        killed = self._kill_leader()
        for number in range(third, 2 * third):
            send(number)
        self.log(f"restarting {killed.id} with its existing data")
        self.cluster.start_node(killed)
        for number in range(2 * third, self.tasks):
            send(number)
        self.log(f"all {self.tasks} publishes are confirmed")
        self._wait_executed()
        rejoined = self._wait_caught_up(killed)
        return self._report(rejoined=rejoined, killed=killed)

    # --- steps ----------------------------------------------------------------------------

    def _is_ready(self) -> bool:
        if len(self.cluster.running) < NODES:
            raise DemoFailed("a node stopped while it was starting")
        return self.cluster.ready

    def _publisher(self) -> Callable[[int], None]:
        os.environ["RAFTMQ_DEMO_URL"] = self.cluster.url
        os.environ["RAFTMQ_DEMO_FILE"] = str(self.file)
        # Imported late, because the module reads these variables and Celery is slow to import.
        app_module: Any = importlib.import_module("broker.cli.dev.demo_app")
        step = max(1, self.tasks // 8)

        def send(number: int) -> None:
            app_module.record.delay(number)
            self.pauses.confirmed(time.monotonic())
            if number and number % step == 0:
                self.log(f"confirmed {number:>5}   executed {sum(self.executed().values()):>5}")

        return send

    def _start_worker(self) -> None:
        application = ("-A", "broker.cli.dev.demo_app")
        options = ("--pool", "prefork", "--concurrency", "2", "--loglevel", "INFO")
        with self.worker_log.open("wb") as log:
            self.worker = subprocess.Popen(
                child_program("celery", *application, "worker", *options),
                stdin=lifeline(),
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def _kill_leader(self) -> LocalNode:
        shard = self._shard_of_queue()
        leader = wait_for(lambda: self.cluster.leader_of(shard), READY_S, "a leader")
        assert leader is not None
        self.cluster.kill(leader)
        self.log(f"kill -9 {leader.id}, the leader of shard {shard}, which holds queue {QUEUE!r}")
        return leader

    def _shard_of_queue(self) -> int:
        for _, status in self.cluster.statuses():
            for queue in status.queues:
                if queue.name == QUEUE:
                    return queue.shard
        raise DemoFailed(f"no node has the queue {QUEUE!r}")

    def _wait_executed(self) -> None:
        def all_there() -> bool:
            return len(self.executed()) >= self.tasks

        try:
            wait_for(all_there, EXECUTED_S, "all tasks to be executed")
        except DemoFailed:
            self.print_logs()  # the report shows how many tasks are missing

    def _wait_caught_up(self, killed: LocalNode) -> bool:
        self.log(f"waiting for {killed.id} to catch up")

        def level() -> bool:
            applied = self.cluster.applied()
            return len(applied) == NODES and all(
                view == applied[killed.id] for view in applied.values()
            )

        try:
            return wait_for(level, LEVEL_S, "the killed node to catch up")
        except DemoFailed:
            return False

    def _report(self, *, rejoined: bool, killed: LocalNode) -> bool:
        executed = self.executed()
        lost = sum(number not in executed for number in range(self.tasks))
        twice = sum(times > 1 for times in executed.values())
        rows: list[tuple[str, str | int]] = [
            ("sent and confirmed", self.pauses.count),
            ("executed", len(executed)),
            ("lost", lost),
            ("executed twice", twice),
            ("longest gap between confirms, ms", round(self.pauses.longest_s * 1000)),
            (f"{killed.id} rejoined and caught up", "yes" if rejoined else "NO"),
        ]
        echo()
        echo(table(("RESULT", ""), [(name, str(value)) for name, value in rows]))
        return lost == 0 and twice == 0 and rejoined

    # --- helpers --------------------------------------------------------------------------

    def executed(self) -> Counter[int]:
        """Return the number of executions of each task."""
        if not self.file.exists():
            return Counter()
        return Counter(int(line) for line in self.file.read_bytes().splitlines())

    def log(self, text: str) -> None:
        echo(f"{time.monotonic() - self.began:6.1f} s  {text}")

    def print_logs(self) -> None:
        """Print the last lines of the node and worker logs."""
        worker = self.worker_log.read_text(errors="replace") if self.worker_log.exists() else ""
        for line in [*self.node_lines[-LOG_LINES_SHOWN:], "--- worker ---"]:
            echo(line, err=True)
        echo("\n".join(worker.splitlines()[-LOG_LINES_SHOWN:]), err=True)

    def stop(self) -> None:
        """Stop the worker, then the nodes."""
        if self.worker is not None and self.worker.poll() is None:
            self.worker.send_signal(signal.SIGTERM)
            try:
                self.worker.wait(WORKER_STOP_S)
            except subprocess.TimeoutExpired:
                os.killpg(self.worker.pid, signal.SIGKILL)
                self.worker.wait()
        self.cluster.stop()

    def _on_line(self, node: str, line: str) -> None:
        self.node_lines.append(f"{node} | {line}")
        del self.node_lines[:-1000]


def wait_for[T](condition: Callable[[], T], timeout_s: float, what: str) -> T:
    """Poll `condition` and return its first true value. Raise `DemoFailed` after `timeout_s`."""
    deadline = time.monotonic() + timeout_s
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise DemoFailed(f"waited {timeout_s:g} s for {what}")
        time.sleep(POLL_S)
    return value
