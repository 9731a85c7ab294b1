"""Processes of clients, which have their orders in a file; who is killed gets a successor."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeAlias

import msgspec

from broker.errors import RaftMQError
from tests.chaos import stacks
from tests.chaos.log import now_ms
from tests.support.cluster import ROOT, python_environment
from tests.support.warm_start import Process, Starter

CLIENTS = Starter("broker.client", "tests.chaos.log", "tests.chaos.stacks")
AnyProcess: TypeAlias = "Process | subprocess.Popen[bytes]"


class Processes:
    """They run `python -m MODULE FILE`, and end with 0 after their time."""

    def __init__(
        self,
        directory: Path,
        module: str,
        orders: Callable[[str, str], msgspec.Struct],
        count: int,
        end_ms: float,
    ) -> None:
        """orders: for one of this name that writes to this log. end_ms: nobody begins then."""
        self.logs: list[Path] = []
        self._kind = module.rpartition(".")[2]
        self._directory, self._module, self._orders = directory, module, orders
        self._end_ms = end_ms
        self._born = 0
        self._names: dict[int, str] = {}  #: by process id
        self._living = [self._spawn() for _ in range(count)]

    def living(self) -> list[AnyProcess]:
        """Those that run."""
        return [each for each in self._living if each.poll() is None]

    def replace_dead(self) -> list[str]:
        """Begin others for those that were killed; what is wrong with those that ended."""
        wrong = []
        for place, process in enumerate(self._living):
            code = process.poll()
            if code is None or now_ms() >= self._end_ms:
                continue
            if code != -9:
                wrong.append(f"a {self._kind} ended with code {code}; see {self._directory}")
            self._living[place] = self._spawn()
        return wrong

    def await_end(self, timeout_s: float, seen: Callable[[], list[str]]) -> list[str]:
        """What is wrong with how they end; those that do not are described, and killed.

        seen: returns what the cluster says of the things that they use.
        """
        deadline, wrong, late = time.monotonic() + timeout_s, [], []
        for process in self._living:
            try:
                code = process.wait(max(0.1, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                late.append(process)
            else:
                if code not in (0, -9):
                    wrong.append(f"a {self._kind} ended with code {code}; see {self._directory}")
        said = _said(seen) if late else []  # first: a signal may let a process go on
        for process in late:
            name = self._names[process.pid]
            lines = [*stacks.ask(process, self._directory / f"{name}.out"), *said]
            head = f"liveness: {name} still waits {timeout_s:g} s after the end"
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


def _said(seen: Callable[[], list[str]]) -> list[str]:
    try:
        return ["the cluster says:", *(f"  {line}" for line in seen() or ["nothing is in use"])]
    except RaftMQError as error:
        return [f"the cluster gives no answer: {error}"]
