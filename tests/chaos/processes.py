"""Starts client processes from configuration files and replaces killed ones."""

import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from broker.errors import RaftMQError
from tests.chaos import stacks
from tests.chaos.log import now_ms
from tests.support.cluster import ROOT, python_environment
from tests.support.warm_start import Process, Starter

CLIENTS = Starter("broker.client", "tests.chaos.log", "tests.chaos.stacks")
type AnyProcess = Process | subprocess.Popen[bytes]


class Processes:
    """A pool of `python -m MODULE FILE` processes that exit with code 0 after the run."""

    def __init__(
        self,
        directory: Path,
        module: str,
        orders: Callable[[str, str], msgspec.Struct],
        count: int,
        end_ms: float,
    ) -> None:
        """Start `count` processes.

        Args:
            orders: Returns the configuration for a process name and a log path.
            end_ms: The time after which no replacements are started.
        """
        self.logs: list[Path] = []
        self._kind = module.rpartition(".")[2]
        self._directory, self._module, self._orders = directory, module, orders
        self._end_ms = end_ms
        self._born = 0
        self._names: dict[int, str] = {}  #: by process ID
        self._living = [self._spawn() for _ in range(count)]

    def living(self) -> list[AnyProcess]:
        """Return the running processes."""
        return [each for each in self._living if each.poll() is None]

    def replace_dead(self) -> list[str]:
        """Replace exited processes. Return a violation for each one that was not killed."""
        wrong = []
        for place, process in enumerate(self._living):
            code = process.poll()
            if code is None or now_ms() >= self._end_ms:
                continue
            if code != -9:
                wrong.append(f"a {self._kind} exited with code {code}; see {self._directory}")
            self._living[place] = self._spawn()
        return wrong

    def await_end(self, timeout_s: float, seen: Callable[[], list[str]]) -> list[str]:
        """Wait for the processes to exit, and return any violations.

        A process that misses the timeout is described and then killed. `seen` returns the cluster's
        view of the resources that the processes use.
        """
        deadline, wrong, late = time.monotonic() + timeout_s, [], []
        for process in self._living:
            try:
                code = process.wait(max(0.1, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                late.append(process)
            else:
                if code not in (0, -9):
                    wrong.append(f"a {self._kind} exited with code {code}; see {self._directory}")
        said = (
            _cluster_report(seen) if late else []
        )  # query first, because a signal may resume a process
        for process in late:
            name = self._names[process.pid]
            lines = [*stacks.dump_process(process, self._directory / f"{name}.out"), *said]
            head = f"liveness: {name} is still running {timeout_s:g} s after the end"
            wrong.append("\n      ".join([head, *lines]))
        self.kill()
        return wrong

    def kill(self) -> None:
        for process in self.living():
            process.kill()
            process.wait(10)

    def _spawn(self) -> AnyProcess:
        self._born += 1
        name = f"{self._kind}{self._born}"
        log, file = self._directory / f"{name}.log", self._directory / f"{name}.json"
        self.logs.append(log)
        log.touch()
        file.write_bytes(msgspec.json.encode(self._orders(name, str(log))))
        with (self._directory / f"{name}.out").open("wb") as out:
            process = CLIENTS.start(
                [sys.executable, "-m", self._module, str(file)],
                cwd=ROOT,
                env=python_environment(),
                output=out,
            )
        self._names[process.pid] = name
        return process


def _cluster_report(seen: Callable[[], list[str]]) -> list[str]:
    try:
        return ["the cluster reports:", *(f"  {line}" for line in seen() or ["nothing is in use"])]
    except RaftMQError as error:
        return [f"the cluster did not respond: {error}"]
